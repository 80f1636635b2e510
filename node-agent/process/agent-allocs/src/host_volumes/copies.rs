//! The copies of a volume that are not the volume: those that a move is filling, and those that it has left behind.
//!
//! A copy's role is the name of its record's file. So each change of role is one rename, which is atomic and also works on
//! a full disk. No role but the first is ever offered to jobs.
//!
//! ```text
//! ID.json                                     the volume
//! ID.GENERATION.incoming                      being filled
//! ID.GENERATION.complete                      verified; the old node may have given up the volume for it
//! ID.GENERATION.released.NODE.GENERATION      was the volume, and has given way to that copy on that node
//! ID.GENERATION.discarded                     being removed
//! ```

use super::{
    HostVolumeError, HostVolumes, Records, Result, create_private_dir, deleted, ignore_missing, io_error, mkdir,
    read_record,
};
use agent_core::node::data_dir::write_private;
use model::{HostVolumeId, NodeId};
use nomad_api::NodeVolume;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Incoming,
    Complete,
    Released(Successor),
    Discarded,
}

/// The copy for which a node has given up a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Successor {
    pub node: NodeId,
    pub generation: u64,
}

/// These functions block.
impl HostVolumes {
    /// Makes room for the copy that has the generation in `volume`, and returns its directory. That keeps what an earlier
    /// attempt has put there.
    pub fn begin_copy(&self, id: HostVolumeId, mut volume: NodeVolume) -> Result<PathBuf> {
        let _turn = self.0.renames.lock();
        if self.record(id).is_some() {
            return Err(conflict(&volume.name, "this node has the volume already"));
        }
        match self.role_of(id, volume.generation)? {
            None => {}
            Some(Role::Incoming) => {
                let dir = PathBuf::from(self.read_copy(id, volume.generation, Role::Incoming)?.path);
                return create_private_dir(&dir).map(|()| dir);
            }
            Some(_) => return Err(conflict(&volume.name, "this node has completed that copy already")),
        }

        // The record comes first, so that no directory is without one.
        create_private_dir(&self.0.volumes_dir)?;
        let dir = self.0.volumes_dir.join(format!("{id}.{}", volume.generation));
        volume.path = dir.display().to_string();
        create_private_dir(&self.0.state_dir)?;
        let file = self.copy_file(id, volume.generation, Role::Incoming);
        let json = serde_json::to_vec(&volume).map_err(io::Error::from);
        json.and_then(|json| write_private(&file, &json)).map_err(io_error("write", &file))?;
        create_private_dir(&dir)?;
        Ok(dir)
    }

    /// Gives a copy that gets no data the owner and mode of a new volume.
    pub fn leave_copy_empty(&self, dir: &Path, volume: &NodeVolume) -> Result<()> {
        mkdir::create(dir, mkdir::Options::parse(&volume.parameters)?).map(drop)
    }

    pub fn complete_copy(&self, id: HostVolumeId, generation: u64) -> Result<()> {
        let _turn = self.0.renames.lock();
        self.rename(&self.copy_file(id, generation, Role::Incoming), &self.copy_file(id, generation, Role::Complete))
    }

    pub fn has_complete_copy(&self, id: HostVolumeId, generation: u64) -> Result<bool> {
        let _turn = self.0.renames.lock();
        Ok(self.role_of(id, generation)? == Some(Role::Complete))
    }

    /// Makes a complete copy the volume. Call it only when the old node has given up its own.
    pub fn activate_copy(&self, id: HostVolumeId, generation: u64) -> Result<NodeVolume> {
        let _turn = self.0.renames.lock();
        if let Some(volume) = self.record(id) {
            let is_done = volume.generation == generation;
            return if is_done {
                Ok(volume)
            } else {
                Err(conflict(&volume.name, "this node has another copy as the volume"))
            };
        }
        let volume = self.read_copy(id, generation, Role::Complete)?;
        let dir = super::registration::existing_dir(Path::new(&volume.path))?;
        let complete = self.copy_file(id, generation, Role::Complete);
        fs::rename(&complete, self.record_file(id)).map_err(io_error("rename", &complete))?;
        self.offer(id, &volume, dir)?;
        self.sync_state_dir()?;
        Ok(volume)
    }

    /// Gives up the volume for good.
    pub fn release(&self, id: HostVolumeId, successor: Successor) -> Result<()> {
        let _turn = self.0.renames.lock();
        let record = self.record_file(id);
        let volume = self.record(id).ok_or_else(|| io_error("find", &record)(io::ErrorKind::NotFound.into()))?;
        let released = self.copy_file(id, volume.generation, Role::Released(successor));
        fs::rename(&record, released).map_err(io_error("rename", &record))?;
        self.withdraw(id);
        Ok(())
    }

    /// Where the volume has gone, if this node has given it up. That answer holds after a power cut, too.
    pub fn successor_of(&self, id: HostVolumeId) -> Result<Option<Successor>> {
        let _turn = self.0.renames.lock();
        if self.record(id).is_some() {
            return Ok(None);
        }
        let successors = self.copies(id)?.into_iter().filter_map(|(_, role)| match role {
            Role::Released(successor) => Some(successor),
            _ => None,
        });
        let Some(newest) = successors.max_by_key(|successor| successor.generation) else { return Ok(None) };
        self.sync_state_dir()?;
        Ok(Some(newest))
    }

    /// Removes a copy with its data. Succeeds if there is none. The volume itself is not such a copy.
    pub fn discard_copy(&self, id: HostVolumeId, generation: u64) -> Result<()> {
        self.remove_copy(id, generation, |volume| mkdir::delete(Path::new(&volume.path)))
    }

    /// Like [`Self::discard_copy`], but keeps the data as that of a deleted volume.
    pub fn set_copy_aside(&self, id: HostVolumeId, generation: u64) -> Result<()> {
        self.remove_copy(id, generation, |volume| {
            let time = volume.moves.clone().unwrap_or_default().to_model().keep_old_copy;
            let records = Records::new(&self.0.state_dir);
            deleted::set_aside(&records, &format!("{id}.{generation}"), Path::new(&volume.path), time)
        })
    }

    fn remove_copy(
        &self,
        id: HostVolumeId,
        generation: u64,
        remove: impl FnOnce(&NodeVolume) -> Result<()>,
    ) -> Result<()> {
        let file = self.copy_file(id, generation, Role::Discarded);
        let volume = {
            let _turn = self.0.renames.lock();
            let Some(role) = self.role_of(id, generation)? else { return Ok(()) };
            self.rename(&self.copy_file(id, generation, role), &file)?;
            self.read_copy(id, generation, Role::Discarded)?
        };
        tracing::info!(volume = volume.name, path = volume.path, "removing a copy of a host volume");
        remove(&volume)?;
        ignore_missing(fs::remove_file(&file)).map_err(io_error("remove", &file))
    }

    /// The generation and the directory of a volume whose record is damaged or lost. Every other copy has a role.
    pub(super) fn unrecorded_copy(&self, id: HostVolumeId) -> Result<Option<(u64, PathBuf)>> {
        let dir = &self.0.volumes_dir;
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(io_error("list", dir))?,
        };
        let others = self.copies(id)?;
        let of_volume = |entry: &fs::DirEntry| {
            let generation = match entry.file_name().to_str()?.strip_prefix(&id.to_string())? {
                "" => 0,
                suffix => suffix.strip_prefix('.')?.parse().ok()?,
            };
            others.iter().all(|(other, _)| *other != generation).then(|| (generation, entry.path()))
        };
        Ok(entries.iter().filter_map(of_volume).max())
    }

    fn role_of(&self, id: HostVolumeId, generation: u64) -> Result<Option<Role>> {
        Ok(self.copies(id)?.into_iter().find(|(other, _)| *other == generation).map(|(_, role)| role))
    }

    fn copies(&self, id: HostVolumeId) -> Result<Vec<(u64, Role)>> {
        let dir = &self.0.state_dir;
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(io_error("list", dir))?,
        };
        let copies = entries.iter().filter_map(|entry| parse_name(entry.file_name().to_str()?));
        Ok(copies.filter(|(other, ..)| *other == id).map(|(_, generation, role)| (generation, role)).collect())
    }

    fn read_copy(&self, id: HostVolumeId, generation: u64, role: Role) -> Result<NodeVolume> {
        let file = self.copy_file(id, generation, role);
        read_record(&file).map_err(io_error("read", &file))
    }

    fn copy_file(&self, id: HostVolumeId, generation: u64, role: Role) -> PathBuf {
        let role = match role {
            Role::Incoming => "incoming".to_owned(),
            Role::Complete => "complete".to_owned(),
            Role::Released(Successor { node, generation }) => format!("released.{node}.{generation}"),
            Role::Discarded => "discarded".to_owned(),
        };
        self.0.state_dir.join(format!("{id}.{generation}.{role}"))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        fs::rename(from, to).map_err(io_error("rename", from))?;
        self.sync_state_dir()
    }

    fn sync_state_dir(&self) -> Result<()> {
        File::open(&self.0.state_dir).and_then(|dir| dir.sync_all()).map_err(io_error("flush", &self.0.state_dir))
    }
}

/// The records of all copies in the state directory.
pub(super) fn read_all(dir: &Path) -> Vec<NodeVolume> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let copies = files.filter(|file| file.file_name().to_str().and_then(parse_name).is_some());
    copies.filter_map(|file| read_record(&file.path()).ok()).collect()
}

fn parse_name(name: &str) -> Option<(HostVolumeId, u64, Role)> {
    let parts: Vec<&str> = name.split('.').collect();
    let role = match parts.get(2..)? {
        ["incoming"] => Role::Incoming,
        ["complete"] => Role::Complete,
        ["discarded"] => Role::Discarded,
        ["released", node, generation] => {
            Role::Released(Successor { node: node.parse().ok()?, generation: generation.parse().ok()? })
        }
        _ => return None,
    };
    Some((parts[0].parse().ok()?, parts[1].parse().ok()?, role))
}

fn conflict(name: &str, reason: &'static str) -> HostVolumeError {
    HostVolumeError::Copy { name: name.to_owned(), reason }
}
