//! The author of the commands that a task proposes. It is set once around a request's handler, so that no handler can
//! forget to name it.

use model::attribution::Actor;
use std::sync::Arc;

tokio::task_local! {
    static AUTHOR: Option<Arc<Actor>>;
}

/// Attributes what `work` proposes to `author`. Tasks that it spawns do not inherit this.
pub fn with_author<F: Future>(author: Option<Arc<Actor>>, work: F) -> impl Future<Output = F::Output> {
    AUTHOR.scope(author, work)
}

/// The author that [`with_author`] has set for the current task.
pub fn current_author() -> Option<Arc<Actor>> {
    AUTHOR.try_with(Clone::clone).ok().flatten()
}
