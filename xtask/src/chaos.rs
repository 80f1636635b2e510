//! `cargo xtask chaos`: faults on real processes. Without a subcommand it runs [`netns::chaos`], which mixes all kinds.

mod agent;
mod servers;

use crate::{build, setup, upgrade};
use anyhow::Result;
use netns::Lab;
use netns::stress::StressTest;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Arguments {
    /// Chooses the operations [default: a new one]
    #[arg(long)]
    seed: Option<u64>,
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1440))]
    minutes: u64,
    /// Test the servers and agents of this version, git revision or binary.
    #[arg(long)]
    revision: Option<String>,
    /// Inject one unplanned failure at a time, and check how long requests fail.
    #[arg(long)]
    failover: bool,
    #[command(subcommand)]
    focus: Option<Focus>,
}

#[derive(clap::Subcommand)]
enum Focus {
    /// Kill, stop, cut off, fill and damage real servers while clients write.
    Servers {
        #[arg(long, default_value_t = 50)]
        kills: usize,
    },
    /// Kill an agent again and again while allocations of every kind start, change and stop.
    Agent {
        #[arg(long, default_value_t = 200)]
        kills: u32,
    },
    /// Kill agents, replace tables and change backends under load: no packet may be lost, no connection may move.
    Datapath {
        #[arg(long, default_value_t = 100)]
        kills: u32,
        /// Datagrams and answers per second.
        #[arg(long, default_value_t = 50_000)]
        packets: u32,
    },
}

pub fn run(arguments: &Arguments) -> Result<()> {
    setup::run()?;
    build::meshctl()?;
    Lab::reap_dead()?;
    match arguments.focus {
        None => mix_faults(arguments),
        Some(Focus::Servers { kills }) => servers::run(kills),
        Some(Focus::Agent { kills }) => agent::run(kills),
        Some(Focus::Datapath { kills, packets }) => {
            println!(
                "{}",
                StressTest { packets, connections: 200, kills, migrate_each: 1, changes: 10 * kills }.run()?
            );
            Ok(())
        }
    }
}

fn mix_faults(arguments: &Arguments) -> Result<()> {
    let binary = arguments.revision.as_deref().map(upgrade::old_binary::binary).transpose()?;
    let fresh_seed = SystemTime::now().duration_since(UNIX_EPOCH)?.subsec_nanos().into();
    let duration = Duration::from_secs(arguments.minutes.saturating_mul(60));
    let options = netns::chaos::Options { seed: arguments.seed.unwrap_or(fresh_seed), duration, binary };
    if arguments.failover {
        build::lab_programs()?;
        return netns::chaos::failover::run(&options);
    }
    netns::chaos::run(&options)
}
