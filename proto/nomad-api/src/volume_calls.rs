//! The calls by which servers have nodes back up, restore and move volumes.

use crate::{NodeVolume, VolumeBackup, VolumeBackupState, VolumeOperation};
use serde::{Deserialize, Serialize};

/// Takes a [`VolumeCall`], and is served only through the servers' tunnel.
pub const PATH: &str = "/v1/client/volumes";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum VolumeCall {
    /// Answered with a [`crate::VolumeCondition`] for each volume.
    Conditions,
    /// Answered with a [`VolumeOperation`].
    Backup(VolumeRef),
    /// Answered like a backup. Without an ID, it reads all of the volume's backups in the store.
    Verify {
        volume: VolumeRef,
        store: String,
        backup: Option<String>,
    },
    /// Answered with the [`VolumeOperation`] that will end.
    Cancel(VolumeRef),
    DeleteBackup {
        backup: VolumeBackup,
        is_volume_gone: bool,
    },
    /// Answered with a [`ListedBackup`] for each backup of a volume of this name, the oldest first. The namespace is empty
    /// for static volumes.
    ListBackups {
        store: String,
        namespace: String,
        name: String,
    },
    /// Answered with [`RestoreStarted`], like the next.
    Restore {
        volume: VolumeRef,
        backup: VolumeBackup,
        overwrite: bool,
    },
    /// Creates a volume, which no allocation can use until the backup is restored.
    RestoreNew {
        id: String,
        volume: Box<NodeVolume>,
        backup: VolumeBackup,
    },
    /// Takes the directory as it is for the volume's data.
    Accept(VolumeRef),
    /// Answered with a [`crate::StoreStatus`] for each store.
    Stores(crate::StoresRequest),
    /// Names the directories of images' volumes that are claimed. Others may go.
    KeepImageVolumes(Vec<String>),
    /// Answered with a [`MoveReport`]. `generation` is that of the copy which the call is about.
    Move {
        id: String,
        generation: u64,
        call: MoveCall,
    },
}

api_struct! {
    VolumeRef {
        name: String,
        /// Empty for a static volume.
        id: String,
    }
}

api_struct! {
    ListedBackup {
        backup: VolumeBackup,
        /// The dynamic volume as it was at the time.
        volume: Option<NodeVolume>,
    }
}

api_struct! {
    RestoreStarted {
        operation: VolumeOperation,
        created: Option<NodeVolume>,
    }
}

/// All can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MoveCall {
    /// For the old node, and for the new one after a failure.
    Status,
    /// For the old node: begins a transfer, in place of an earlier one. Answered with an offer.
    Prepare,
    /// For the new node: waits for the old one's connection. Answered with an endpoint.
    Receive(Box<MoveOffer>),
    /// For the old node: copies the volume while it is in use.
    Send { to: String, endpoint: MoveEndpoint, rate: u64 },
    /// For the old node: waits until no allocation uses the volume, copies the rest, and gives up the volume.
    Finish,
    /// For the old node. Unless it answers [`MoveState::Released`], it will not give up the volume in this move.
    Cancel,
    /// For the new node: its copy is the volume. Answered with the path.
    Activate,
    /// Removes a copy that is not the volume.
    Discard,
    /// Likewise, but its data stays for as long as that of a deleted volume.
    SetAside,
    /// For the new node: fills its copy from a backup, and is [`MoveState::Copied`] when that is complete.
    Recover { volume: Box<NodeVolume>, backup: Box<VolumeBackup> },
    /// For a node that still offers a copy of at most this generation: the volume is on node `to`, or was deleted.
    Retire { to: String },
}

api_struct! {
    MoveOffer {
        /// The digest of the old node's certificate for this transfer.
        certificate: String,
        volume: NodeVolume,
        used_bytes: u64,
        backups: VolumeBackupState,
    }
}

api_struct! {
    MoveEndpoint { certificate: String, address: String }
}

api_struct! {
    MoveReport { state: MoveState, offer: Option<MoveOffer>, endpoint: Option<MoveEndpoint>, path: String }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    /// Nothing is being sent, for example because the agent has restarted.
    #[default]
    Idle,
    Copying,
    /// Little is left to copy.
    Copied,
    Finishing,
    Failed {
        reason: String,
        /// Only the connection has failed.
        may_retry: bool,
    },
    /// The node has given up the volume for good, to the copy of this generation on that node.
    Released {
        to: String,
        generation: u64,
    },
}
