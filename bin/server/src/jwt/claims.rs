//! Applies an issuer's configuration to a JWT whose signature is valid. Pure functions.

use krita_node::config::JwtIssuer;
use krita_node::jwt::SignedJwt;
use serde_json::Value;

/// The claims that name a holder, best first: those of OpenID Connect, of Microsoft Entra ID, and of RFC 9068.
const NAME_CLAIMS: [&str; 9] =
    ["preferred_username", "email", "upn", "unique_name", "username", "client_id", "azp", "appid", "cid"];

/// `media_type` is the header `typ`.
pub(super) fn evaluate(issuer: &JwtIssuer, media_type: Option<&str>, claims: Value) -> SignedJwt {
    let text = |name: &str| {
        let claim = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
        claim?.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
    };
    let name = issuer.name_claim.as_deref().map_or_else(|| NAME_CLAIMS.into_iter().find_map(text), text);
    let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let defect = if !audiences.iter().any(|it| issuer.audience.iter().any(|accepted| it == accepted)) {
        Some("is for another audience")
    } else if !is_credential(media_type, &claims) {
        Some("is neither an access token nor an ID token")
    } else if issuer.name_claim.is_some() && name.is_none() {
        Some("lacks the name_claim of its issuer")
    } else {
        None
    };
    let lifetime_ms_max = issuer.lifetime_seconds_max.map(|seconds| u64::from(seconds.get()) * 1_000);
    SignedJwt { claims, name, defect, lifetime_ms_max }
}

/// A JWT for another purpose has an explicit type such as `logout+jwt` (RFC 8725, section 3.11). That is optional for
/// logout tokens and other security events, which always have the claim `events` (RFC 8417, section 2.2).
fn is_credential(media_type: Option<&str>, claims: &Value) -> bool {
    let media_type = media_type.unwrap_or_default().to_ascii_lowercase();
    let subtype = media_type.trim_start_matches("application/");
    let is_other =
        subtype.contains('+') && !matches!(subtype, "at+jwt" | "okta-internal-at+jwt" | "id_token+jwt");
    !is_other && !claims["events"].is_object()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn evaluated(mut settings: Value, media_type: Option<&str>, claims: Value) -> SignedJwt {
        (settings["issuer"], settings["audience"]) = (json!("i"), json!(["api://k", "k"]));
        evaluate(&serde_json::from_value(settings).unwrap(), media_type, claims)
    }

    #[test]
    fn only_a_credential_for_a_listed_audience_is_accepted() {
        for (media_type, claims, is_accepted) in [
            (None, json!({ "aud": "k" }), true),
            (Some("JWT"), json!({ "aud": ["x", "api://k"] }), true),
            (Some("application/AT+jwt"), json!({ "aud": "k" }), true),
            (Some("JOSE"), json!({ "aud": "k" }), true),
            (None, json!({ "aud": ["x", ["k"]] }), false),
            (None, json!({ "aud": "api" }), false),
            (Some("logout+jwt"), json!({ "aud": "k" }), false),
            (Some("dpop+jwt"), json!({ "aud": "k" }), false),
            (Some("JWT"), json!({ "aud": "k", "events": {} }), false),
        ] {
            let jwt = evaluated(json!({}), media_type, claims);
            assert_eq!(jwt.defect.is_none(), is_accepted, "{media_type:?} {jwt:?}");
        }
    }

    #[test]
    fn name_claim_is_required_only_if_it_is_configured() {
        let claims = json!({ "aud": "k", "azp": "shop", "email": "ann@example.com", "k8s": { "pod": "p" } });
        for (settings, name) in [
            (json!({}), Some("ann@example.com")),
            (json!({ "name_claim": "/k8s/pod" }), Some("p")),
            (json!({ "name_claim": "upn" }), None),
        ] {
            let jwt = evaluated(settings, None, claims.clone());
            assert_eq!((jwt.name.as_deref(), jwt.defect.is_none()), (name, name.is_some()));
        }
    }
}
