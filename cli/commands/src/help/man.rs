//! `meshctl man`: writes the manual pages that the packages install.

use anyhow::{Context, Result};
use clap::{Command, CommandFactory};
use clap_mangen::Man;
use cli_base::client::env_var;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Writes `meshctl.1`, and a page such as `meshctl-job-run.1` for each visible command.
pub fn run(directory: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("failed to create {}", directory.display()))?;
    write_pages(&super::documented_tree(crate::tree::Cli::command().disable_help_subcommand(true)), directory)
}

fn write_pages(command: &Command, directory: &Path) -> Result<()> {
    let page =
        Man::new(command.clone()).source(format!("meshctl {}", model::VERSION)).manual("meshctl manual").date(date());
    let mut roff = Vec::new();
    page.render(&mut roff)?;
    let file = directory.join(page.get_filename());
    fs::write(&file, portable(&String::from_utf8(roff)?))
        .with_context(|| format!("failed to write {}", file.display()))?;
    command.get_subcommands().filter(|inner| !inner.is_hide_set()).try_for_each(|inner| write_pages(inner, directory))
}

/// Today, or the day of `SOURCE_DATE_EPOCH` for reproducible packages.
fn date() -> String {
    let fixed = env_var("SOURCE_DATE_EPOCH").and_then(|seconds| seconds.parse::<u32>().ok());
    let time = fixed.map_or_else(SystemTime::now, |seconds| UNIX_EPOCH + Duration::from_secs(seconds.into()));
    humantime::format_rfc3339_seconds(time).to_string().chars().take_while(|letter| *letter != 'T').collect()
}

/// Escapes what is not ASCII, and turns off justification, which troff warns about in lines with long words.
fn portable(roff: &str) -> String {
    let escape = |letter: char| {
        if letter.is_ascii() { letter.to_string() } else { format!("\\[u{:04X}]", u32::from(letter)) }
    };
    roff.replacen(".SH NAME", ".ad l\n.nh\n.SH NAME", 1).chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visible_commands_get_a_page() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path()).unwrap();
        let page = |name: &str| fs::read_to_string(dir.path().join(name)).ok();
        assert!(page("meshctl.1").unwrap().contains(r"tls\-skip\-verify"));
        let run = page("meshctl-job-run.1").unwrap();
        assert!(run.contains("detach") && !run.contains(r"tls\-skip\-verify"), "{run}");
        assert_eq!([page("meshctl-man.1"), page("meshctl-help.1"), page("meshctl-job-help.1")], [None, None, None]);
    }
}
