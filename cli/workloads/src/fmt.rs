//! `meshctl fmt`: formats job files and configuration files.

use anyhow::{Context, Result};
use atomic_file::{AtomicFile, Durability};
use clap::{ArgAction, Args};
use cli_base::input::{list_files, read_file};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use usertext::encoding::has_extension;

#[derive(Args)]
pub struct Options {
    /// Only check: exit with 1 if a file is not formatted
    #[arg(long)]
    check: bool,
    /// Print the names of files whose formatting differs
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true",
          value_parser = usertext::scalar::go_bool, action = ArgAction::Set)]
    list: bool,
    /// Overwrite the files
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true",
          value_parser = usertext::scalar::go_bool, action = ArgAction::Set)]
    write: bool,
    /// Also process subdirectories
    #[arg(long)]
    recursive: bool,
    /// Files, or directories of .hcl and .nomad files; `-` formats standard input
    #[arg(default_value = ".")]
    paths: Vec<PathBuf>,
}

/// Exit code 1: a file does not parse, or -check has found something.
pub fn run(options: &Options) -> Result<ExitCode> {
    Ok(if format_all(options)? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn format_all(options: &Options) -> Result<bool> {
    let mut is_ok = true;
    for path in &options.paths {
        for file in files_of(path, options.recursive)? {
            match format(&file, options) {
                Ok(is_changed) => is_ok &= !(options.check && is_changed),
                // The other files may still be valid.
                Err(error) => {
                    eprintln!("Error: {error:#}");
                    is_ok = false;
                }
            }
        }
    }
    Ok(is_ok)
}

fn files_of(path: &Path, recursive: bool) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut names = if recursive {
        list_files(path)?.into_iter().map(PathBuf::from).collect()
    } else {
        let entries = std::fs::read_dir(path).with_context(|| format!("failed to read {}", path.display()))?;
        let names = entries.map(|entry| entry.map(|entry| PathBuf::from(entry.file_name())));
        names.collect::<Result<Vec<_>, _>>()?
    };
    names.sort();
    let files = names
        .into_iter()
        .filter(|name| name.extension().is_some() && has_extension(&name.to_string_lossy(), &["hcl", "nomad"]));
    Ok(files.map(|name| path.join(name)).filter(|file| file.is_file()).collect())
}

/// Returns whether formatting changes the file.
fn format(file: &Path, options: &Options) -> Result<bool> {
    let (name, text) = read_file(file)?;
    let formatted = jobspec::format(&name, &text)?;
    let is_changed = formatted != text;
    if file == Path::new("-") && !options.check {
        print!("{formatted}");
    } else if is_changed {
        if options.list {
            println!("{name}");
        }
        if options.write && !options.check {
            replace(file, &formatted).with_context(|| format!("failed to write {name}"))?;
        }
    }
    Ok(is_changed)
}

/// Replaces a file's text in one step, so that a full disk or a crash never leaves a part of it.
fn replace(file: &Path, text: &str) -> io::Result<()> {
    // If the path is a symlink, its target is replaced, not the link.
    let file = file.canonicalize()?;
    // A file that must not be written stays as it is, even where its directory would allow to replace it.
    let before = OpenOptions::new().write(true).open(&file)?.metadata()?;
    let new = AtomicFile::create_unique(&file)?;
    // Only root may give files to others; then the file belongs to whoever has changed it.
    let _ = fchown(new.file(), Some(before.uid()), Some(before.gid()));
    new.file().set_permissions(before.permissions())?;
    new.commit_with(text.as_bytes(), Durability::Intact)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn files_are_rewritten_only_when_requested() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir(at("below")).unwrap();
        let unformatted = "a=1\n";
        let formatted = "a = 1\n";
        for (name, text) in
            [("a.hcl", unformatted), ("b.txt", unformatted), ("below/c.nomad", unformatted), ("wrong.hcl", "a {")]
        {
            std::fs::write(at(name), text).unwrap();
        }
        std::fs::set_permissions(at("a.hcl"), Permissions::from_mode(0o640)).unwrap();
        let run = |check, write, recursive| {
            let options = Options { check, list: false, write, recursive, paths: vec![dir.path().to_owned()] };
            format_all(&options).unwrap()
        };
        let read = |name: &str| std::fs::read_to_string(at(name)).unwrap();
        assert!(!run(false, true, false), "one file is no HCL");
        assert_eq!(
            [read("a.hcl"), read("b.txt"), read("below/c.nomad"), read("wrong.hcl")],
            [formatted, unformatted, unformatted, "a {"]
        );
        assert_eq!(std::fs::metadata(at("a.hcl")).unwrap().mode() & 0o777, 0o640);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 4, "nothing is left behind");
        std::fs::remove_file(at("wrong.hcl")).unwrap();
        assert!(run(true, true, false) && !run(true, true, true) && run(false, false, true));
        assert_eq!(read("below/c.nomad"), unformatted);
    }
}
