//! Runs the page "Run a database" on the cluster guide's cluster. Docker Hub has a stand-in.

use super::{Guided, page};
use anyhow::{Context, Result};
use netns::Lab;
use std::time::UNIX_EPOCH;
use test_images::programs;
use test_images::registry::Storage;

const MIRROR: &str = "10.0.0.1:5000";

#[test]
#[ignore = "needs lab, busybox, nginx, postgresql, registry"]
fn the_database_page_works_as_written() -> Result<()> {
    let mut lab = Lab::new("database")?;
    {
        let mut cluster = Guided::by_cluster_guide(&lab)?;
        let storage = Storage::new(&lab.dir().join("registry"));
        storage.publish("library/postgres", "17", &[&programs::postgres()]);
        let command = storage.command(MIRROR, "");
        let _registry = lab.spawn(&cluster.host("s1")?.machine, "registry", &command.each_ref().map(String::as_str))?;

        let directory = tempfile::tempdir()?;
        let share = directory.path();
        let settings = format!(
            r#"client {{
              containers {{
                runtime = "built-in"
                registry "docker.io" {{ mirrors = ["http://{MIRROR}"] }}
              }}
            }}"#
        );
        for node in ["n1", "n2"] {
            cluster.host(node)?.run(&format!(
                "mount -t tmpfs mnt /mnt; mkdir /mnt/backups; mount --bind {share:?} /mnt/backups
                 echo '{settings}' >> /etc/meshctl/agent.hcl"
            ))?;
        }

        // During the hourly backup, the page's other operations on the volume are refused. So it is due in half an hour.
        let minute = (UNIX_EPOCH.elapsed()?.as_secs() / 60 + 30) % 60;
        let mut steps = page::read("docs/jobs/database.md")?;
        for step in &mut steps {
            step.script = step.script.replace(r#""0 * * * *""#, &format!(r#""{minute} * * * *""#));
        }
        let death = steps.iter().position(|step| step.shown.contains("volume recover")).context("no node dies")?;
        cluster.follow_all(&steps[..death])?;
        let holder = ["n1", "n2"].into_iter().find(|node| {
            let has_it = format!("meshctl volume status db | grep -E '^Node += {node}$'");
            cluster.host("s1").is_ok_and(|host| super::run(host, "holder", &has_it).is_ok())
        });
        cluster.host(holder.context("no node has the volume")?)?.machine.sh("ip link set eth0 down")?;
        cluster.follow_all(&steps[death..])?;
    }
    lab.passed();
    Ok(())
}
