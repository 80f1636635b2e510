//! `meshctl migrate config`.

use crate::config_files::{invalid, print_warnings, read_texts};
use crate::host_facts;
use anyhow::{Result, ensure};
use clap::{ArgGroup, Args};
use config::compat::{self, Dialect};
use std::path::PathBuf;

#[derive(Args)]
#[command(group = ArgGroup::new("sources").required(true).multiple(true))]
pub struct Options {
    /// A file of Nomad's agent, or a directory of them; may be repeated
    #[arg(long, value_name = "PATH", group = "sources")]
    nomad: Vec<PathBuf>,
    /// A file of Consul's agent, or a directory of them; may be repeated
    #[arg(long, value_name = "PATH", group = "sources")]
    consul: Vec<PathBuf>,
    /// fabio's properties
    #[arg(long, value_name = "FILE", group = "sources")]
    fabio: Option<PathBuf>,
    /// Files or directories of any of the three, which are told apart by their keys
    #[arg(group = "sources")]
    paths: Vec<PathBuf>,
}

pub fn run(options: &Options) -> Result<()> {
    let named = [
        (Some(Dialect::Nomad), options.nomad.as_slice()),
        (Some(Dialect::Consul), options.consul.as_slice()),
        (Some(Dialect::Fabio), options.fabio.as_slice()),
        (None, options.paths.as_slice()),
    ];
    let mut dialects = Vec::new();
    let mut files = Vec::new();
    for (dialect, paths) in named {
        let found = read_texts(paths)?;
        dialects.extend(dialect.map_or_else(|| compat::dialects(&found), |dialect| vec![dialect; found.len()]));
        files.extend(found);
    }
    ensure!(!files.is_empty(), "the directories have no .hcl or .json files");
    let host = host_facts::collect()?;
    let translation = compat::migrate(&dialects, &files, &host).map_err(invalid)?;
    print_warnings(&translation.warnings);
    println!("# For the machine {}, whose addresses it has. Made from:", usertext::escape::single_line(&host.name));
    for ((name, _), dialect) in files.iter().zip(dialects) {
        println!("#   {} ({dialect})", usertext::escape::single_line(name));
    }
    println!("# It includes their keys and tokens, so let only root read it.\n");
    print!("{}", translation.native);
    if translation.native.contains("rpc_aliases") {
        eprintln!(
            "Warning: this server takes the ports of Nomad's and Consul's. To run beside them, change `ports`, and delete \
             `server.rpc_aliases` and the block `advertise`."
        );
    }
    Ok(())
}
