//! Functions that request secrets and certificates from Vault.

use super::args::string;
use super::json::value_of;
use super::{CallResult, Cost, MANY, Table};
use crate::data::{Content, Dependency};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::exact_json;
use serde_json::Value as Json;
use std::collections::BTreeMap;

pub const TABLES: &[Table] =
    &[(Cost::Query, &[("secret", 1, MANY, secret), ("secrets", 1, 1, secrets), ("pkiCert", 1, MANY, pki_cert)])];

/// `secret "path"` reads, `secret "path" "key=value" …` writes. If the secret does not exist, rendering waits for
/// it, as in consul-template.
fn secret(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let dependency = match args {
        [path] => Dependency::Secret { path: path_of(path)?, data: BTreeMap::new() },
        _ => write_of(args)?,
    };
    // A write may have no response, which is kept as an empty object.
    let response = response_of(context.require(&dependency)?)?
        .filter(|response| response.as_object().is_some_and(|fields| !fields.is_empty()));
    response.map_or(Ok(Value::Nil), |response| secret_record(&response))
}

/// The sorted names in a folder. Vault does not distinguish an empty folder from a missing one.
fn secrets(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let response = response_of(context.fetch(&Dependency::Secrets(path_of(&args[0])?))?)?.unwrap_or_default();
    let mut names: Vec<&str> = strings(&response["data"]["keys"]).collect();
    names.sort_unstable();
    Ok(Value::texts(names))
}

/// Issues a certificate. The result has `Cert`, `Key`, `CA` and `CAChain` in PEM, and the same again in `Data`.
fn pki_cert(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let Some(response) = response_of(context.require(&write_of(args)?)?)? else { return Ok(Value::Nil) };
    let data = &response["data"];
    let first = |name: &str, label: &str| first_pem_block(data[name].as_str().unwrap_or_default(), label);
    let Some(certificate) = first("certificate", "CERTIFICATE") else {
        return Err(EvalError::new(
            "Vault's response has no certificate in PEM format; use a path such as pki/issue/ROLE without format=der",
        ));
    };
    // The chain begins with the issuer, and has it only once.
    let issuer = first("issuing_ca", "CERTIFICATE");
    let mut chain = Vec::from_iter(issuer.clone());
    for text in strings(&data["ca_chain"]) {
        if let Some(block) = first_pem_block(text, "CERTIFICATE")
            && issuer.as_ref() != Some(&block)
        {
            chain.push(block);
        }
    }
    let mut fields = vec![
        ("Cert", Value::text(certificate)),
        ("Key", Value::text(first("private_key", "PRIVATE KEY").unwrap_or_default())),
        ("CA", Value::text(issuer.as_deref().unwrap_or_default())),
        ("CAChain", Value::texts(chain)),
    ];
    fields.push(("Data", Value::record("PemEncoded", fields.clone())));
    Ok(Value::record("PemEncoded", fields))
}

/// The first block whose label ends with `label`, with a final line break.
fn first_pem_block(text: &str, label: &str) -> Option<String> {
    let end_of_line = format!("{label}-----");
    let mut lines = text.lines().skip_while(|line| !(line.starts_with("-----BEGIN ") && line.ends_with(&end_of_line)));
    let mut block = String::new();
    loop {
        let line = lines.next()?;
        block.extend([line, "\n"]);
        if line.starts_with("-----END ") {
            return Some(block);
        }
    }
}

fn strings(list: &Json) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Json::as_str)
}

fn response_of(content: Option<Content>) -> Result<Option<Json>, EvalError> {
    match content {
        Some(Content::Secret(response)) => Ok(Some(response)),
        Some(_) => Err(EvalError::unexpected_content()),
        None => Ok(None),
    }
}

fn path_of(value: &Value) -> Result<String, EvalError> {
    match string(value)?.trim().trim_matches('/') {
        "" => Err(EvalError::new("the path is empty")),
        path => Ok(path.to_owned()),
    }
}

/// A write of `"key=value"` arguments to the path in the first one. Empty arguments add no data.
fn write_of(args: &[Value]) -> Result<Dependency, EvalError> {
    let path = path_of(&args[0])?;
    let mut data = BTreeMap::new();
    for (position, arg) in (2..).zip(&args[1..]) {
        match string(arg)?.split_once('=') {
            Some((key, value)) => {
                data.insert(key.trim().to_owned(), value.trim().to_owned());
            }
            None if !arg.is_true() => {}
            // The argument may be a secret, so the error does not quote it.
            None => return Err(EvalError(format!("invalid argument {position}: expected \"key=value\""))),
        }
    }
    Ok(if data.is_empty() { Dependency::EmptyWrite(path) } else { Dependency::Secret { path, data } })
}

/// The response with the field names of Vault's Go client.
fn secret_record(response: &Json) -> CallResult {
    let auth = auth_record(&response["auth"])?;
    let fields = vec![
        ("LeaseID", text_or_empty(&response["lease_id"])),
        ("LeaseDuration", int_or_zero(&response["lease_duration"])),
        ("Renewable", Value::Bool(response["renewable"] == true)),
        ("Data", exact_value(&response["data"])?),
        ("Warnings", exact_value(&response["warnings"])?),
        ("Auth", auth),
    ];
    Ok(Value::record("Secret", fields))
}

fn auth_record(auth: &Json) -> CallResult {
    if auth.is_null() {
        return Ok(Value::Nil);
    }
    let fields = vec![
        ("ClientToken", text_or_empty(&auth["client_token"])),
        ("Accessor", text_or_empty(&auth["accessor"])),
        ("Policies", exact_value(&auth["policies"])?),
        ("Metadata", exact_value(&auth["metadata"])?),
        ("LeaseDuration", int_or_zero(&auth["lease_duration"])),
        ("Renewable", Value::Bool(auth["renewable"] == true)),
    ];
    Ok(Value::record("SecretAuth", fields))
}

fn exact_value(json: &Json) -> CallResult {
    value_of(json, |json| exact_json::number_text(json).as_deref().map(Value::exact_number))
}

fn text_or_empty(json: &Json) -> Value {
    Value::text(json.as_str().unwrap_or_default())
}

fn int_or_zero(json: &Json) -> Value {
    Value::Int(json.as_i64().unwrap_or_default())
}
