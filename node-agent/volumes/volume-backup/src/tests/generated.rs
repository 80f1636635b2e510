//! Generated trees, backups, prunes, kills and damage. `SEED` and `SEEDS` choose the runs.

use super::*;
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use volume_files::{Kind, Walk};

const STEPS: usize = 30;
/// As a file's content, it has the hash of an empty directory.
const EMPTY_DIRECTORY: &str = "{\"nodes\":[]}\n";

/// A store, and how many more changes reach it. To the store, that is the same as a killed process.
static KILL: Mutex<Option<(PathBuf, u32)>> = Mutex::new(None);

pub(crate) fn count_change(object: &str) -> Result<()> {
    if let Some((_, left)) = KILL.lock().as_mut().filter(|(store, _)| Path::new(object).starts_with(store)) {
        *left = left.checked_sub(1).ok_or_else(|| BackupError::Repository("killed".to_owned()))?;
    }
    Ok(())
}

struct Run {
    setup: Setup,
    rng: ChaCha8Rng,
    /// What the volume had, by the backup's description.
    expected: BTreeMap<String, String>,
    /// Only these may be broken.
    made_before_damage: usize,
}

#[test]
#[ignore = "needs restic"]
fn what_is_listed_as_good_restores_to_the_same_bytes() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    for seed in number("SEED", 0)..number("SEED", 0) + number("SEEDS", 3) {
        println!("SEED={seed}");
        let mut setup = Setup::new();
        // Deriving the key from the password would take most of the time.
        let key = setup.repositories.open_or_create(REPOSITORY).unwrap().repository.key();
        setup.repositories.credentials = rustic_core::Credentials::Masterkey(key);
        let mut run =
            Run { setup, rng: ChaCha8Rng::seed_from_u64(seed), expected: BTreeMap::new(), made_before_damage: 0 };
        for step in 0..STEPS {
            run.change_files();
            if step == STEPS / 2 {
                // From now on, some files count as unchanged.
                std::thread::sleep(Duration::from_millis(2100));
            }
            match run.rng.random_range(0..6) {
                0 => run.damage_store(),
                1 => {
                    *KILL.lock() = Some((run.setup.dir.path().to_owned(), run.rng.random_range(0..14)));
                    println!("killed: {:?}", run.back_up());
                    *KILL.lock() = None;
                }
                _ => run.back_up().unwrap(),
            }
            run.check(|setup, snapshot| setup.restore(snapshot).unwrap());
        }
        run.back_up().unwrap();
        run.check(|setup, snapshot| {
            setup.restic(&["--no-lock", "restore", &snapshot.id, "--target", "by-restic"]);
            setup.dir.path().join("by-restic/volume")
        });
    }
}

impl Run {
    fn change_files(&mut self) {
        for _ in 0..3 {
            let [path, other] = [(); 2].map(|()| {
                let parts =
                    (0..self.rng.random_range(1..3)).map(|_| *["a", "b", "c", "d"].choose(&mut self.rng).unwrap());
                self.setup.volume.join(parts.collect::<PathBuf>())
            });
            let mut content = vec![0_u8; self.rng.random_range(0..20_000)];
            self.rng.fill(&mut content[..]);
            // Many of these do not suit what is at the path.
            let _ = match self.rng.random_range(0..9) {
                0 | 1 => fs::create_dir_all(path),
                2 | 3 => fs::write(path, EMPTY_DIRECTORY),
                4 => fs::rename(path, other),
                5 => fs::remove_file(path),
                _ => fs::write(path, content),
            };
        }
    }

    fn back_up(&mut self) -> Result<()> {
        let mut backup = Backup::begin(&self.setup.repositories, REPOSITORY, &self.setup.volume, 0, Arc::default())?;
        if self.rng.random() {
            backup.prepare_pause(self.setup.dir.path())?;
            self.change_files();
            Backup::pause(std::slice::from_mut(&mut backup), &crate::Writers::default(), Duration::from_secs(600))?;
        } else {
            backup.pass()?;
        }
        let description = self.expected.len().to_string();
        self.expected.insert(description.clone(), archive(&self.setup.volume));
        self.change_files();
        let made = backup.commit("n1", "paused", &description)?;
        let kept = backup.remove_old(&Retention { last: self.rng.random_range(0..4), ..Retention::default() })?;
        assert!(kept.iter().any(|one| one.id == made.id && one.problem.is_empty()));
        Ok(())
    }

    fn damage_store(&mut self) {
        let kind = *["data", "data", "index", "snapshots"].choose(&mut self.rng).unwrap();
        let folder = self.setup.dir.path().join("store").join(REPOSITORY).join(kind);
        let files = Walk::new(&folder).into_iter().flatten().map(|entry| entry.unwrap());
        let mut files: Vec<_> = files.filter(|entry| entry.kind == Kind::File && entry.size > 0).collect();
        files.sort_by_key(|entry| entry.changed);
        let Some(path) = files.choose(&mut self.rng).map(|entry| folder.join(&entry.path)) else { return };
        let mut content = fs::read(&path).unwrap();
        let position = self.rng.random_range(0..content.len());
        match self.rng.random_range(0..3) {
            0 => fs::remove_file(&path).unwrap(),
            1 => fs::write(&path, &content[..position]).unwrap(),
            _ => {
                // Only reading finds this.
                content[position] ^= 1;
                fs::write(&path, content).unwrap();
                self.setup.repositories.verify(REPOSITORY, &Selection::Percent(100), &AtomicU64::default()).unwrap();
            }
        }
        println!("damaged {}", path.display());
        if kind == "data" {
            self.made_before_damage = self.expected.len();
        }
    }

    fn check(&self, restore: impl Fn(&Setup, &Snapshot) -> PathBuf) {
        for snapshot in self.setup.repositories.list("data").unwrap().iter().filter(|one| one.unix_nanos != 0) {
            if snapshot.problem.is_empty() {
                let restored = restore(&self.setup, snapshot);
                assert!(archive(&restored) == self.expected[&snapshot.description], "{snapshot:?}");
                fs::remove_dir_all(restored).unwrap();
            } else {
                assert!(snapshot.description.parse::<usize>().unwrap() < self.made_before_damage, "{snapshot:?}");
            }
        }
    }
}
