//! The rows of the route table for roles and tokens.

use krita_proto::v1::cluster_change::Change;

use super::access;
use super::bodies::access::{RateBody, Rates, RoleBody, Roles, RotationBody, Secret, TokenBody, Tokens};
use super::management_routes::{CHANGED, CLUSTER, DRAIN};
use super::routes::{Content, Kind, Operation, Parameter, ResponseSpec, Route};

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/roles", operations: &[GET_ROLES] },
    Route { path: "/v1/roles/{role}", operations: &[CREATE_ROLE, DELETE_ROLE] },
    Route { path: "/v1/roles/{role}/grant", operations: &[GRANT] },
    Route { path: "/v1/roles/{role}/revoke", operations: &[REVOKE] },
    Route { path: "/v1/tokens", operations: &[GET_TOKENS] },
    Route { path: "/v1/tokens/{token}", operations: &[CREATE_TOKEN, REVOKE_TOKEN] },
    Route { path: "/v1/tokens/{token}/rotate", operations: &[ROTATE_TOKEN] },
    Route { path: "/v1/tokens/{token}/rate", operations: &[PUT_RATE, DELETE_RATE] },
    Route { path: "/v1/rates", operations: &[GET_RATES] },
];

const ROLE: Parameter = Parameter::path("role", Kind::Text { min: 1, max: 128 }, "Name of the role.");
const TOKEN: Parameter =
    Parameter::path("token", Kind::Text { min: 1, max: 128 }, "Name of the token, not its secret.");

const SECRET: &[ResponseSpec] =
    &[ResponseSpec::json::<Secret>(200, "The token's secret. It is returned only once and is not stored.")];

const GET_ROLES: Operation = Operation {
    handler: |call, _| Box::pin(access::roles(call)),
    id: "getRoles",
    summary: "List roles and their grants",
    description: "Returns the roles that the caller is allowed to manage.",
    responses: &[ResponseSpec::json::<Roles<'_>>(200, "The roles.")],
    ..CLUSTER
};

const CREATE_ROLE: Operation = Operation {
    handler: |call, body| Box::pin(access::create_role(call, body)),
    id: "createRole",
    summary: "Create a role",
    description: "Tokens with this role get the permissions that it grants.",
    parameters: &[ROLE],
    body: &[Content::json::<RoleBody>()],
    responses: CHANGED,
    ..DRAIN
};

const DELETE_ROLE: Operation = Operation {
    handler: |call, _| Box::pin(access::delete_role(call)),
    method: "DELETE",
    id: "deleteRole",
    summary: "Delete a role",
    description: "Fails while any token has the role.",
    body: &[],
    ..CREATE_ROLE
};

const GRANT: Operation = Operation {
    handler: |call, body| Box::pin(access::change_role(call, body, Change::Grant)),
    id: "grantToRole",
    summary: "Grant permissions to a role",
    description: "Takes effect within seconds for every token that has the role.",
    ..CREATE_ROLE
};

const REVOKE: Operation = Operation {
    handler: |call, body| Box::pin(access::change_role(call, body, Change::Revoke)),
    id: "revokeFromRole",
    summary: "Revoke permissions from a role",
    description: "Takes effect within seconds for every token that has the role.",
    ..CREATE_ROLE
};

const GET_TOKENS: Operation = Operation {
    handler: |call, _| Box::pin(access::tokens(call)),
    id: "getTokens",
    summary: "List tokens",
    description: "Returns the tokens that the caller is allowed to manage, without their secrets. last_used_ms is \
                  accurate to one hour.",
    responses: &[ResponseSpec::json::<Tokens<'_>>(200, "The tokens.")],
    ..CLUSTER
};

const CREATE_TOKEN: Operation = Operation {
    handler: |call, body| Box::pin(access::create_token(call, body)),
    id: "createToken",
    summary: "Create a token",
    description: "The token gets the permissions of its roles and of its direct grants.",
    parameters: &[TOKEN],
    body: &[Content::json::<TokenBody>()],
    responses: SECRET,
    ..DRAIN
};

const ROTATE_TOKEN: Operation = Operation {
    handler: |call, body| Box::pin(access::rotate_token(call, body)),
    id: "rotateToken",
    summary: "Rotate a token's secret",
    description: "The previous secret stays valid for keep_ms, so that applications can switch to the new one.",
    body: &[Content::json::<RotationBody>()],
    ..CREATE_TOKEN
};

const REVOKE_TOKEN: Operation = Operation {
    handler: |call, _| Box::pin(access::revoke_token(call)),
    method: "DELETE",
    id: "revokeToken",
    summary: "Revoke a token",
    description: "Every node rejects the token within seconds, also on open connections.",
    body: &[],
    responses: CHANGED,
    ..CREATE_TOKEN
};

const GET_RATES: Operation = Operation {
    handler: |call, _| Box::pin(access::rates(call)),
    id: "getRates",
    summary: "List the rates of tokens and their usage",
    description: "Returns the tokens that have a rate. An admin of some prefixes sees only those that it may manage.",
    responses: &[ResponseSpec::json::<Rates<'_>>(200, "The rates.")],
    ..CLUSTER
};

const PUT_RATE: Operation = Operation {
    handler: |call, body| Box::pin(access::put_rate(call, body)),
    method: "PUT",
    id: "putRate",
    summary: "Set a token's rate",
    description: "Requests beyond the rate fail with RATE_LIMITED. Requires the admin permission on all keys.",
    body: &[Content::json::<RateBody>()],
    ..REVOKE_TOKEN
};

const DELETE_RATE: Operation = Operation {
    handler: |call, _| Box::pin(access::set_rate(call, 0)),
    id: "deleteRate",
    summary: "Delete a token's rate",
    description: "The token is then not limited. Requires the admin permission on all keys.",
    ..REVOKE_TOKEN
};
