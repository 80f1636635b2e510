//! ACL tokens, policies and roles.

use super::reply;

reply! {
    /// `GET /v1/acl/token/<accessor>`, and an element of `GET /v1/acl/tokens`.
    AclToken {
        #[serde(rename = "AccessorID")]
        accessor_id: String,
        /// Empty unless the token is new, is the caller's own, or has a stored secret that the caller may read.
        #[serde(rename = "SecretID")]
        secret_id: String,
        name: String,
        /// `client` or `management`.
        #[serde(rename = "Type")]
        kind: String,
        policies: Option<Vec<String>>,
        roles: Option<Vec<AclRoleLink>>,
        global: bool,
        hash: String,
        create_time: Option<String>,
        expiration_time: Option<String>,
        /// As Go prints a duration; empty if the token was created without one.
        #[serde(rename = "ExpirationTTL")]
        expiration_ttl: String,
        create_index: u64,
        modify_index: u64,
        /// Not in Nomad: the task, if the token is a workload identity.
        #[serde(skip_serializing_if = "Option::is_none")]
        task: Option<JobAcl>,
    }
}

reply! {
    AclRoleLink {
        #[serde(rename = "ID")]
        id: String,
        name: String,
    }
}

reply! {
    /// An element of `GET /v1/acl/policies`.
    AclPolicyListStub {
        name: String,
        description: String,
        hash: String,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    /// `GET /v1/acl/policy/<name>`.
    AclPolicy {
        name: String,
        description: String,
        hash: String,
        rules: String,
        #[serde(rename = "JobACL")]
        job_acl: Option<JobAcl>,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    /// The workloads that a policy is attached to. An empty group or task matches all.
    JobAcl {
        namespace: String,
        #[serde(rename = "JobID")]
        job_id: String,
        group: String,
        task: String,
    }
}

reply! {
    /// `GET /v1/acl/role/<id>`, and an element of `GET /v1/acl/roles`.
    AclRole {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        description: String,
        hash: String,
        policies: Vec<AclPolicyLink>,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    AclPolicyLink {
        name: String,
    }
}

reply! {
    /// `PUT /v1/acl/token/onetime`.
    OneTimeTokenResponse {
        one_time_token: OneTimeToken,
        index: u64,
    }
}

reply! {
    OneTimeToken {
        #[serde(rename = "OneTimeSecretID")]
        one_time_secret_id: String,
        #[serde(rename = "AccessorID")]
        accessor_id: String,
        expires_at: Option<String>,
        create_index: u64,
        modify_index: u64,
    }
}

reply! {
    /// `GET /v1/acl/explain`.
    AclExplanation {
        allowed: bool,
        token: super::Actor,
        permission: String,
        reason: String,
        /// The rule that decides, if one does.
        rule: Option<String>,
        sources: Vec<AclRuleSource>,
    }
}

reply! {
    /// A policy in which the deciding rule has the deciding effect, and how the token has that policy.
    AclRuleSource {
        policy: String,
        direct: bool,
        roles: Vec<String>,
    }
}
