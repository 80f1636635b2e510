//! `meshctl var history` and `var revert`: a variable's last versions.

use anyhow::Result;
use cli_base::client::{Endpoint, encode_path, with_query};
use cli_base::output::{Reply, key_values, map_table, or_empty, table, time};
use nomad_api::replies::{Variable, VariableVersion};
use serde_json::json;

pub fn history(endpoint: &Endpoint, path: &str, version: Option<u64>, json: bool) -> Result<()> {
    let version = version.map(|number| number.to_string());
    let target = with_query(&format!("/v1/var-history/{}", encode_path(path)), [("version", version.as_deref())]);
    let reply: Reply<Vec<VariableVersion>> = endpoint.get(&target)?;
    reply.print(json, |versions| match versions.as_slice() {
        [one @ VariableVersion { items: Some(items), .. }] => {
            let fields = fields!["Version" => one.version, "Modified" => time(one.modify_time), "By" => author(one)];
            format!("{}\n\nItems\n{}", key_values(&fields), map_table(items))
        }
        all => table(
            ["Version", "Modified", "By"],
            all.iter().map(|one| cells![one.version, time(one.modify_time), author(one)]),
        ),
    })
}

pub fn revert(endpoint: &Endpoint, path: &str, version: u64, check_index: Option<u64>) -> Result<()> {
    let cas = check_index.map(|index| index.to_string());
    let target = format!("/v1/var-revert/{}?version={version}", encode_path(path));
    let written: Variable = endpoint.put(&with_query(&target, [("cas", cas.as_deref())]), &json!({}))?;
    println!("Variable \"{path}\" has the items of version {version} again, as version {}", written.version);
    Ok(())
}

fn author(version: &VariableVersion) -> String {
    or_empty(version.modified_by.as_ref().map(|author| &author.label))
}
