//! A node that runs without a program, because its kernel refuses it, says so in `doctor` and `route`.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::{artifacts, mesh, wait_for};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Objects, and how the names of their programs begin: one that the mesh proxy loads, and one that the agent does.
const REFUSED: [(&str, &str); 2] = [("syn", "`hold_syn`"), ("masquerade", "`masquerade_")];

const EXIT: [u8; 8] = [0x95, 0, 0, 0, 0, 0, 0, 0];

#[test]
#[ignore = "needs lab"]
fn doctor_and_route_name_a_program_that_the_kernel_refuses() -> Result<()> {
    // The lab's own directory may be mounted `noexec`.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let mut cluster = app::start_without_agents("refused", 1)?;
    let binary = directory.path().join("meshctl");
    write_broken_binary(&binary)?;
    let binary = binary.display().to_string();
    let node = cluster.nodes[0].machine.clone();
    let expect_names = |command: &str| {
        let output = String::from_utf8(node.command(&[&binary, command]).output()?.stdout)?;
        for (_, program) in REFUSED {
            ensure!(output.contains(&format!("failed to load eBPF program {program}")), "{output}");
        }
        ensure!(output.contains("the verifier says: ") && output.len() < 10_000, "{output}");
        Ok(())
    };
    expect_names("doctor").context("without an agent")?;

    cluster.binary = Some(binary.clone());
    cluster.start_agents()?;
    mesh::set_mode(&cluster, None, "strict")?;
    App::named("web").submit(&cluster)?;
    wait_for("the notices of route", mesh::TIMEOUT, || expect_names("route").map(Some))?;
    expect_names("doctor").context("with an agent")?;
    cluster.lab.passed();
    Ok(())
}

/// Copies the binary, and sets a reserved field in each `exit` instruction of the objects in [`REFUSED`].
fn write_broken_binary(path: &Path) -> Result<()> {
    fs::copy(artifacts::binary(), path)?;
    let binary = fs::read(path)?;
    let file = fs::File::options().write(true).open(path)?;
    for (name, _) in REFUSED {
        let object =
            fs::read(artifacts::repository_file(&format!("node-agent/kernel/bpf-loader/objects/{name}.bpf.o")))?;
        let start = (0..binary.len()).step_by(EXIT.len()).find(|at| binary[*at..].starts_with(&object));
        let start = start.with_context(|| format!("the binary does not contain the object {name}"))?;
        for at in (0..object.len()).step_by(EXIT.len()).filter(|at| object[*at..].starts_with(&EXIT)) {
            file.write_all_at(&[1], (start + at + 1) as u64)?;
        }
    }
    Ok(())
}
