//! What one write takes at least: the parts it cannot do without, each measured alone. Three servers on one disk wait for
//! each other's syncs, so a majority's syncs take longer than those of one thread.

use std::io::Write as _;
use std::path::Path;
use std::sync::{Barrier, Mutex};
use std::time::{Duration, Instant};

const SERVERS: usize = 3;
const ROUNDS: usize = 2000;

/// The median time until two of three threads that write and sync at once are done, each with its own file.
pub fn majority_syncs(dir: &Path, bytes: usize) -> Duration {
    let barrier = Barrier::new(SERVERS);
    let done = Mutex::new(vec![Vec::new(); ROUNDS]);
    std::thread::scope(|scope| {
        for number in 0..SERVERS {
            let mut file = std::fs::File::create(dir.join(format!("raw-{number}"))).unwrap();
            let barrier = &barrier;
            let done = &done;
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    barrier.wait();
                    let began = Instant::now();
                    file.write_all(&vec![7; bytes]).unwrap();
                    file.sync_data().unwrap();
                    done.lock().unwrap()[round].push(began.elapsed());
                }
            });
        }
    });
    let mut second: Vec<Duration> = done.into_inner().unwrap().into_iter().map(second_fastest).collect();
    second.sort();
    second[ROUNDS / 2]
}

fn second_fastest(mut took: Vec<Duration>) -> Duration {
    took.sort();
    took[1]
}
