//! Refuses a reduced mode that would abandon running tasks or their networks.

use super::AgentError;
use agent_core::config::AgentMode;
use agent_core::node::data_dir::{DataDir, has_tasks};
use agent_core::node::store::{Store, StoredAlloc};
use model::{NetworkMode, Timestamp};

pub(super) fn check(mode: AgentMode, store: &Store, data_dir: &DataDir) -> Result<(), AgentError> {
    if mode.has_data_path() {
        return Ok(());
    }
    // An agent also stores the allocations that its mode cannot start, until it has reported their failure.
    let is_abandoned = |stored: &StoredAlloc| {
        let has_own_network = stored.alloc.task_group().is_some_and(|group| group.network_mode() != NetworkMode::Host);
        let is_set_up = stored.local_state.running_since != Timestamp::NEVER;
        let needs_tasks = has_own_network || !mode.runs_tasks();
        (has_own_network && is_set_up) || (needs_tasks && has_tasks(&data_dir.alloc(stored.alloc.id)))
    };
    if store.allocs()?.values().any(|stored| !stored.has_ended() && is_abandoned(stored)) {
        return Err(AgentError::LiveAllocations(mode));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::allocation;

    #[test]
    fn only_started_tasks_keep_a_node_from_running_none() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        let store = Store::open(&data_dir.state_file()).unwrap();
        store.save_allocs(&[allocation(1)]).unwrap();
        check(AgentMode::NoTasks, &store, &data_dir).unwrap();

        std::fs::create_dir_all(data_dir.alloc(allocation(1).id).join("web/control")).unwrap();
        assert!(matches!(check(AgentMode::NoTasks, &store, &data_dir), Err(AgentError::LiveAllocations(_))));
        check(AgentMode::Full, &store, &data_dir).unwrap();
    }
}
