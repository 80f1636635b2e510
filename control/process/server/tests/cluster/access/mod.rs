//! Authentication, authorization and the audit log.

mod audit_log;
mod certificates;
mod logins;
mod policies;
mod two_apis;
