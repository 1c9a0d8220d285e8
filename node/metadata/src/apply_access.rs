//! Applies the commands that change roles and tokens.

use crate::access::{
    AccessRole, Grant, ROLES_MAX, TOKENS_MAX, Token, TokenTerms, check_grants, check_name, check_terms,
};
use crate::refusal::{Effect, Outcome, Refusal};
use crate::state::{MetaState, check_version};
use crate::types::Version;

impl MetaState {
    /// The rate of a token in request units per second, if the token exists and has one.
    pub fn rate_of(&self, token: &str) -> Option<u32> {
        self.tokens.get(token).map(|token| token.terms.rate).filter(|rate| *rate != 0)
    }

    /// The tokens that have a rate, by name.
    pub fn rates(&self) -> impl Iterator<Item = (&str, u32)> {
        self.tokens
            .iter()
            .map(|(name, token)| (name.as_str(), token.terms.rate))
            .filter(|(_, rate)| *rate != 0)
    }

    pub(crate) fn put_role(
        &mut self,
        at: Version,
        name: &str,
        expected: Version,
        grants: &[Grant],
    ) -> Outcome {
        check_version(expected, self.roles.get(name).map_or(Version(0), |role| role.version))?;
        check_name(name)?;
        check_grants(grants)?;
        if self.roles.len() >= ROLES_MAX && !self.roles.contains_key(name) {
            return Err(Refusal::Full("roles"));
        }
        self.roles.insert(name.to_owned(), AccessRole { version: at, grants: grants.to_vec() });
        Ok(Effect::Changed)
    }

    /// Applies [`crate::Command::DeleteRole`].
    pub(crate) fn delete_role(&mut self, name: &str, expected: Version) -> Outcome {
        let role = self.roles.get(name).ok_or(Refusal::UnknownName("role"))?;
        check_version(expected, role.version)?;
        let has_role = |token: &Token| token.terms.roles.iter().any(|role| role == name);
        if let Some((token, _)) = self.tokens.iter().find(|(_, token)| has_role(token)) {
            return Err(Refusal::RoleInUse(token.clone()));
        }
        self.roles.remove(name);
        Ok(Effect::Changed)
    }

    pub(crate) fn put_token(
        &mut self,
        at: Version,
        name: &str,
        expected: Version,
        terms: &TokenTerms,
    ) -> Outcome {
        check_version(expected, self.tokens.get(name).map_or(Version(0), |token| token.version))?;
        check_name(name)?;
        check_terms(terms)?;
        if terms.roles.iter().any(|role| !self.roles.contains_key(role)) {
            return Err(Refusal::UnknownName("role"));
        }
        let others = self.tokens.iter().filter(|(other, _)| *other != name);
        let taken: Vec<[u8; 32]> = others.flat_map(|(_, token)| token.terms.digests()).collect();
        if terms.digests().any(|own| taken.contains(&own)) {
            return Err(Refusal::Invalid("another token already has this secret"));
        }
        if self.tokens.len() >= TOKENS_MAX && !self.tokens.contains_key(name) {
            return Err(Refusal::Full("tokens"));
        }
        let last_used_ms = self.tokens.get(name).map_or(0, |token| token.last_used_ms);
        self.tokens.insert(name.to_owned(), Token { version: at, last_used_ms, terms: terms.clone() });
        Ok(Effect::Changed)
    }

    pub(crate) fn use_token(&mut self, at: Version, name: &str, expected: Version, at_ms: u64) -> Outcome {
        let token = self.tokens.get_mut(name).ok_or(Refusal::UnknownName("token"))?;
        check_version(expected, token.version)?;
        if at_ms <= token.last_used_ms {
            return Ok(Effect::Unchanged);
        }
        (token.version, token.last_used_ms) = (at, at_ms);
        Ok(Effect::Changed)
    }

    pub(crate) fn delete_token(&mut self, name: &str, expected: Version) -> Outcome {
        let token = self.tokens.get(name).ok_or(Refusal::UnknownName("token"))?;
        check_version(expected, token.version)?;
        self.tokens.remove(name);
        Ok(Effect::Changed)
    }
}
