//! Parses consul-template's queries, `subject?ns=namespace@datacenter~near|states`, and checks their parts against the
//! cluster. A part that a function cannot honour is an error.

use crate::data::{Content, Dependency, Scope};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::string;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Query<'a> {
    pub subject: &'a str,
    pub namespace: Option<&'a str>,
    /// What follows `@`: a datacenter, but a region or namespace for Nomad's functions.
    pub location: Option<&'a str>,
    pub near: Option<&'a str>,
    pub states: Option<&'a str>,
}

impl<'a> Query<'a> {
    /// Parses a query that may have the parts whose `markers` are given, out of `?@~|`. Other markers stay in the
    /// subject.
    pub fn parse(text: &'a str, markers: &str) -> Result<Self, EvalError> {
        let mut subject = text;
        let states = split_off(&mut subject, '|', markers);
        let near = split_off(&mut subject, '~', markers);
        let location = split_off(&mut subject, '@', markers);
        let parameters = split_off(&mut subject, '?', markers);
        for (what, part) in [("~", near), ("@", location.filter(|location| *location != "*"))] {
            if let Some(part) = part
                && !is_name(part, "._-")
            {
                return Err(EvalError(format!(
                    "invalid query {text:?}: expected a name after `{what}`, found {part:?}"
                )));
            }
        }
        let namespace = match parameters {
            Some(parameters) => namespace_of(parameters)?,
            None => None,
        };
        Ok(Self { subject, namespace, location, near, states })
    }

    /// Refuses unknown datacenters, so that a typo does not look like an empty result.
    pub fn check_datacenter(&self, context: &mut Context<'_>) -> Result<(), EvalError> {
        let Some(wanted) = self.location else { return Ok(()) };
        match datacenters(context)? {
            Some(known) if !known.iter().any(|name| name == wanted) => {
                Err(EvalError(format!("unknown datacenter {wanted:?}; this cluster has {}", known.join(", "))))
            }
            _ => Ok(()),
        }
    }

    pub fn is_in_datacenter(&self, datacenter: &str) -> bool {
        self.location.is_none_or(|wanted| wanted == datacenter)
    }

    /// Refuses namespaces for `what`, which belong to the whole cluster.
    pub fn check_no_namespace(&self, what: &str) -> Result<(), EvalError> {
        match self.namespace {
            None | Some("default") => Ok(()),
            Some(other) => Err(EvalError(format!("{what} have no namespaces; remove `ns={other}` from the query"))),
        }
    }

    pub fn check_no_subject(&self) -> Result<(), EvalError> {
        match self.subject {
            "" => Ok(()),
            other => {
                Err(EvalError(format!("unexpected {other:?} in the query; write a datacenter or region as \"@name\"")))
            }
        }
    }
}

/// The only argument; empty if there is none.
pub fn optional(args: &[Value]) -> Result<&str, EvalError> {
    args.first().map_or(Ok(""), string)
}

/// Whether the text consists of letters, digits and `punctuation`.
pub fn is_name(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || punctuation.contains(c))
}

/// `None` while they are not known yet.
pub fn datacenters<'c>(context: &'c mut Context<'_>) -> Result<Option<&'c [String]>, EvalError> {
    if context.datacenters.is_none() {
        context.datacenters = match context.require(&Dependency::Datacenters)? {
            Some(Content::Datacenters(names)) => Some(names),
            Some(_) => return Err(EvalError::unexpected_content()),
            None => None,
        };
    }
    context.budget.step(context.datacenters.as_ref().map_or(0, Vec::len))?;
    Ok(context.datacenters.as_deref())
}

pub fn scope(context: &mut Context<'_>) -> Result<Scope, EvalError> {
    match context.fetch(&Dependency::Scope)? {
        Some(Content::Scope(scope)) => Ok(scope),
        _ => Err(EvalError::unexpected_content()),
    }
}

pub fn check_region(context: &mut Context<'_>, wanted: Option<&str>) -> Result<(), EvalError> {
    let Some(wanted) = wanted else { return Ok(()) };
    match scope(context)?.region {
        own if own == wanted => Ok(()),
        own => {
            Err(EvalError(format!("cannot read from region {wanted:?}; templates read only the job's region, {own:?}")))
        }
    }
}

/// The namespace in parameters such as `ns=dev&partition=default`.
fn namespace_of(parameters: &str) -> Result<Option<&str>, EvalError> {
    let mut namespace = None;
    for parameter in parameters.split('&') {
        match parameter.split_once('=') {
            Some(("ns", name)) if namespace.is_none() && is_name(name, "_-") => namespace = Some(name),
            Some(("partition", "default")) => {}
            Some(("peer", region)) => {
                return Err(EvalError(format!("`peer=` is not supported; write `service \"NAME@{region}\"` instead")));
            }
            Some(("partition" | "sameness-group", _)) => {
                return Err(EvalError(format!(
                    "admin partitions and sameness groups are not supported; remove {parameter:?}"
                )));
            }
            _ => return Err(EvalError(format!("invalid query parameter {parameter:?}: expected one ns=NAME"))),
        }
    }
    Ok(namespace)
}

/// Shortens `subject` to what precedes `marker` and returns what follows it, if the marker is among the `allowed`.
fn split_off<'a>(subject: &mut &'a str, marker: char, allowed: &str) -> Option<&'a str> {
    if !allowed.contains(marker) {
        return None;
    }
    let (before, part) = subject.split_once(marker)?;
    *subject = before;
    Some(part)
}
