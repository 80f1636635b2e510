//! ACL tokens, policies and roles.

pub mod one_time;
pub(crate) mod policies;
pub(crate) mod roles;
pub(crate) mod tokens;

use acl::{Kind, Permission, Verb};
use api_core::request::denial::permission_denied;
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use cluster_state::acl::TaskScope;
use nomad_api::replies;
use server::auth::acl::Principal;

const ACL_READ: Permission<'_> = Permission::Resource { kind: Kind::Acl, name: "", verb: Verb::Read };
const ACL_WRITE: Permission<'_> = Permission::Resource { kind: Kind::Acl, name: "", verb: Verb::Write };
const NAME_BYTES_MAX: usize = 128;
const DESCRIPTION_BYTES_MAX: usize = 256;

/// For lists of the caller's own policies and roles. Nomad shows them to callers without a token, too.
fn require_token(options: &QueryOptions) -> Result<(), HttpError> {
    match options.caller.principal {
        Principal::Anonymous if !options.compatibility_mode => Err(permission_denied(&options.caller, "'acl:read'")),
        _ => Ok(()),
    }
}

/// An invalid token, policy or role, in Nomad's words.
fn invalid(kind: &str, reason: &str) -> HttpError {
    HttpError::bad_request(format!("{kind} 0 invalid: 1 error occurred: {reason}"))
}

/// The error for a write to a record that does not exist. Nomad's status is 400.
fn missing(options: &QueryOptions, text: &str) -> HttpError {
    if options.compatibility_mode { HttpError::bad_request(text) } else { HttpError::not_found(text) }
}

fn check_name_and_description(kind: &str, name: &str, description: &str) -> Result<(), HttpError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(invalid(
            kind,
            &format!("invalid name '{name:.200}': expected 1 to 128 letters, digits, `-` or `_`"),
        ));
    }
    if description.len() > DESCRIPTION_BYTES_MAX {
        return Err(invalid(kind, "description longer than 256 bytes"));
    }
    Ok(())
}

fn to_job_acl(scope: &TaskScope) -> replies::JobAcl {
    let TaskScope { namespace, job, group, task } = scope.clone();
    replies::JobAcl { namespace, job_id: job, group, task }
}
