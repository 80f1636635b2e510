//! The output of `nomad version` and `consul version`. Scripts read the first two words, so these name the release that
//! meshctl is compatible with.

use anyhow::{Result, bail};
use cli_base::program::Program;
use model::{CONSUL_VERSION, NOMAD_VERSION, VERSION};
use serde_json::json;

pub fn text(program: Program, arguments: &[String]) -> Result<String> {
    let options = arguments.join("=");
    Ok(match (program, options.trim_start_matches('-')) {
        (Program::Consul, "" | "format=pretty") => {
            format!("Consul v{CONSUL_VERSION}\nRevision meshctl-{VERSION}\nProtocol 2 spoken by default")
        }
        (Program::Consul, "format=json") => {
            let rpc = json!({"Default": 2, "Min": 2, "Max": 3});
            let revision = format!("meshctl-{VERSION}");
            format!("{:#}", json!({"Version": CONSUL_VERSION, "Revision": revision, "Prerelease": "", "RPC": rpc}))
        }
        (Program::Consul, _) => bail!("invalid argument `{}`: expected -format=pretty or -format=json", arguments[0]),
        (_, "") => format!("Nomad v{NOMAD_VERSION}\nRevision meshctl-{VERSION}"),
        _ => bail!("invalid argument `{}`: `{program} version` takes none", arguments[0]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_begin_as_scripts_expect() {
        assert!(text(Program::Nomad, &[]).unwrap().starts_with("Nomad v1."));
        assert!(text(Program::Consul, &[]).unwrap().starts_with("Consul v1."));
        for arguments in [&["-format=json".to_owned()][..], &["-format".to_owned(), "json".to_owned()]] {
            let found: serde_json::Value = serde_json::from_str(&text(Program::Consul, arguments).unwrap()).unwrap();
            assert_eq!(found["Version"], CONSUL_VERSION);
        }
        assert!(text(Program::Consul, &["-format=xml".to_owned()]).is_err());
    }
}
