//! Finds the thread that forked a process. Its exit sends `PR_SET_PDEATHSIG`, and only it can wait with `__WNOTHREAD`.
//!
//! No call gives a child to another thread, so the target must create that thread before it forks the child's stub.

use checkpoint_sandbox::freeze;
use checkpoint_sandbox::view::SandboxView;
use rustc_hash::FxHashMap;
use sys::proc::Task;

/// By PID and parent, the values of `ProcessLayout::parent_thread` that are known.
#[derive(Debug, Default)]
pub(crate) struct ParentThreads(FxHashMap<(u32, u32), Vec<u32>>);

impl ParentThreads {
    pub fn of(&mut self, inside: &SandboxView, process: u32, parent: u32) -> Vec<u32> {
        let key = (process, parent);
        if !self.0.contains_key(&key) && inside.proc.thread_count(parent).is_ok_and(|count| count > 1) {
            // A sleeper can't have forked since the first round.
            let all = std::iter::once_with(|| inside.proc.threads(parent).unwrap_or_default()).flatten();
            for thread in freeze::unwatched_threads(inside, parent).into_iter().chain(all) {
                self.add_children(inside, parent, thread);
                if self.0.contains_key(&key) {
                    break;
                }
            }
        }
        self.0.entry(key).or_default().clone()
    }

    fn add_children(&mut self, inside: &SandboxView, parent: u32, thread: u32) {
        let task = Task::Thread(parent, thread);
        let children = inside.proc.read_text(task, "children").unwrap_or_default();
        let is_needed = thread != parent && !children.is_empty();
        let status = is_needed.then(|| inside.proc.status(task).ok()).flatten();
        let numbers = status.map(|status| status.numbers).unwrap_or_default();
        for child in children.split_ascii_whitespace().filter_map(|child| child.parse().ok()) {
            self.0.entry((child, parent)).or_insert_with(|| numbers.clone());
        }
    }
}
