//! A short form of `cargo xtask chaos datapath`.

use anyhow::Result;
use netns::stress::StressTest;

#[test]
#[ignore = "needs lab, bpftool"]
fn no_packet_is_lost_and_no_connection_moves_while_agents_tables_and_backends_change() -> Result<()> {
    let stress = StressTest { packets: 4_000, connections: 40, kills: 4, migrate_each: 2, changes: 40 };
    println!("{}", stress.run()?);
    Ok(())
}
