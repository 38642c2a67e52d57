//! The order in which processes are created, so that each ends up with its parent and in its session.
//!
//! A process starts in the session of its creator, and can leave that only for a session of its own. So a process whose
//! parent is in another session got there by one of two routes, and the plan repeats it:
//!
//! - It was *adopted*: a member of the session below the parent created it, through a process that has exited. If the
//!   session's leader has exited too, [`crate::process::stubs`] creates a placeholder for it below the parent.
//! - The parent created it before calling setsid(2). The parent then has to start in that session too, and so on
//!   upwards.

use std::collections::{HashMap, HashSet};

/// A process's PID, parent and session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TreeEntry {
    pub process: u32,
    pub parent: u32,
    pub session: u32,
}

impl TreeEntry {
    /// The entry as a plan must see it if `container` is the PID 1 of a container. The other children of init have
    /// entered its PID namespace, so it must exist before them, and adopts their orphans like an ancestor.
    pub fn below_container(self, container: Option<u32>) -> TreeEntry {
        const INIT: u32 = 1;
        let adopter = container.filter(|container| self.parent == INIT && self.process != *container);
        TreeEntry { parent: adopter.unwrap_or(self.parent), ..self }
    }
}

/// One step of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Create the process in this session. If the session ID equals its PID, it leads the session.
    Create(TreeEntry),
    /// Have an existing process call setsid(2).
    Setsid(u32),
}

/// Plans the creation of these processes, which must be sorted parents first. `session_of` returns the session of a
/// process that already exists. The plan includes [`unreachable()`] processes, whose step may fail.
pub(crate) fn plan(wanted: &[TreeEntry], session_of: impl Fn(u32) -> Option<u32>) -> Vec<Step> {
    Planner::run(wanted, session_of).steps
}

/// The processes whose session can't be reproduced by either route.
pub(crate) fn unreachable(wanted: &[TreeEntry]) -> Vec<TreeEntry> {
    Planner::run(wanted, |_| None).unreachable
}

/// The processes that have to be in one plan: those in another session than their parent's, the leaders of these
/// sessions, and the ancestors of both.
pub(crate) fn interdependent(all: &[TreeEntry]) -> HashSet<u32> {
    let tree = Tree::of(all);
    let strays = all.iter().filter(|entry| tree.is_stray(entry));
    let named = strays.flat_map(|entry| [entry.process, entry.session]).filter(|process| tree.0.contains_key(process));
    named.flat_map(|process| tree.ancestors(process).chain([process])).collect()
}

struct Tree(HashMap<u32, TreeEntry>);

impl Tree {
    fn of(all: &[TreeEntry]) -> Tree {
        let mut known: HashMap<u32, TreeEntry> = HashMap::new();
        for entry in all {
            // The parent was read before its setsid(2), and the child after it.
            if entry.session == entry.parent
                && let Some(parent) = known.get_mut(&entry.parent)
            {
                parent.session = parent.process;
            }
            known.insert(entry.process, *entry);
        }
        Tree(known)
    }

    /// Iterates from the parent up to init. The length is bounded, because a layout from another node could contain a
    /// cycle.
    fn ancestors(&self, process: u32) -> impl Iterator<Item = u32> {
        let parent = |process: &u32| self.0.get(process).map(|entry| entry.parent);
        std::iter::successors(parent(&process), parent).take(self.0.len())
    }

    fn is_below(&self, process: u32, ancestor: u32) -> bool {
        self.ancestors(process).any(|found| found == ancestor)
    }

    /// Whether a process is in neither its own session nor its parent's.
    fn is_stray(&self, entry: &TreeEntry) -> bool {
        entry.session != entry.process && self.0.get(&entry.parent).is_none_or(|parent| parent.session != entry.session)
    }
}

struct Planner {
    tree: Tree,
    children: HashMap<u32, Vec<u32>>,
    /// The session in which a process has to start. A leader without an entry can start in any.
    initial_sessions: HashMap<u32, u32>,
    /// For each session without a leader, the process to create first: the placeholder becomes its sibling.
    anchors: HashMap<u32, u32>,
    /// The session of each process that exists after the steps so far.
    sessions: HashMap<u32, u32>,
    /// The processes that are or were in each session.
    members: HashMap<u32, Vec<u32>>,
    visited: HashSet<u32>,
    steps: Vec<Step>,
    unreachable: Vec<TreeEntry>,
}

impl Planner {
    fn run(wanted: &[TreeEntry], session_of: impl Fn(u32) -> Option<u32>) -> Planner {
        let mut planner = Planner {
            tree: Tree::of(wanted),
            children: HashMap::new(),
            initial_sessions: HashMap::new(),
            anchors: HashMap::new(),
            sessions: HashMap::new(),
            members: HashMap::new(),
            visited: HashSet::new(),
            steps: Vec::new(),
            unreachable: Vec::new(),
        };
        let mut pending: Vec<TreeEntry> = wanted.iter().map(|entry| planner.tree.0[&entry.process]).collect();
        for entry in &pending {
            planner.children.entry(entry.parent).or_default().push(entry.process);
            if entry.session != entry.process {
                planner.initial_sessions.insert(entry.process, entry.session);
            }
            if let Some(session) = session_of(entry.process) {
                planner.enter(entry.process, session);
            }
        }
        planner.choose_routes(&pending);
        while let Some(&first) = pending.first() {
            let before = planner.visited.len();
            for entry in &pending {
                if planner.is_ready(entry) {
                    planner.visit(entry.process);
                }
            }
            if planner.visited.len() == before {
                planner.unreachable.push(first);
                planner.visit(first.process);
            }
            pending.retain(|entry| !planner.visited.contains(&entry.process));
        }
        planner
    }

    /// Fills in `initial_sessions` of leaders, and `anchors`.
    fn choose_routes(&mut self, all: &[TreeEntry]) {
        let tree = &self.tree;
        let is_new_stray = |entry: &&TreeEntry| tree.is_stray(entry) && !self.sessions.contains_key(&entry.process);
        let strays: Vec<&TreeEntry> = all.iter().filter(is_new_stray).collect();
        // A leader can start in one session only. Sessions with a leader come first, since a placeholder can be put
        // anywhere.
        let (led, leaderless): (Vec<&TreeEntry>, Vec<&TreeEntry>) =
            strays.iter().partition(|entry| tree.0.contains_key(&entry.session));
        for &&TreeEntry { process, session, .. } in led.iter().chain(&leaderless) {
            let can_adopt = |parent: u32| match tree.0.get(&session) {
                Some(leader) => tree.is_below(leader.process, parent),
                None => leaderless.iter().all(|entry| entry.session != session || tree.is_below(entry.process, parent)),
            };
            let mut top = process;
            let is_inherited = loop {
                let Some(parent) = tree.0.get(&tree.0[&top].parent) else { break false };
                if parent.session == session || self.initial_sessions.get(&parent.process) == Some(&session) {
                    break true;
                }
                if self.initial_sessions.contains_key(&parent.process) || can_adopt(parent.process) {
                    break false;
                }
                self.initial_sessions.insert(parent.process, session);
                top = parent.process;
            };
            if !is_inherited && !tree.0.contains_key(&session) {
                // Only an ancestor of the placeholder can adopt, so it goes as deep as any member needs it.
                let anchor = self.anchors.entry(session).or_insert(top);
                if tree.ancestors(top).count() > tree.ancestors(*anchor).count() {
                    *anchor = top;
                }
            }
        }
    }

    fn is_ready(&self, entry: &TreeEntry) -> bool {
        if self.tree.0.contains_key(&entry.parent) && !self.visited.contains(&entry.parent) {
            return false;
        }
        let Some(initial) = self.initial_sessions.get(&entry.process) else { return true };
        let can_create =
            |member: &u32| self.sessions.get(member) == Some(initial) && self.tree.is_below(*member, entry.parent);
        self.sessions.contains_key(&entry.process)
            || self.sessions.get(&entry.parent) == Some(initial)
            || self.anchors.get(initial) == Some(&entry.process)
            || self.has_placeholder_below(*initial, entry.parent)
            || self.members.get(initial).is_some_and(|members| members.iter().any(can_create))
    }

    fn has_placeholder_below(&self, session: u32, ancestor: u32) -> bool {
        let anchor = self.anchors.get(&session).filter(|anchor| self.visited.contains(anchor));
        anchor.is_some_and(|anchor| self.tree.is_below(*anchor, ancestor))
    }

    /// Creates a process. If it has to start in another session, also creates its children of that session, and has it
    /// leave.
    fn visit(&mut self, process: u32) {
        if !self.visited.insert(process) {
            return;
        }
        let entry = self.tree.0[&process];
        if !self.sessions.contains_key(&process) {
            let session = self.initial_sessions.get(&process).copied().unwrap_or(process);
            self.steps.push(Step::Create(TreeEntry { session, ..entry }));
            self.enter(process, session);
        }
        let session = self.sessions[&process];
        if entry.session == process && session != process {
            for child in self.children.remove(&process).unwrap_or_default() {
                if self.initial_sessions.get(&child) == Some(&session) {
                    self.visit(child);
                }
            }
            self.steps.push(Step::Setsid(process));
            self.enter(process, process);
        }
    }

    fn enter(&mut self, process: u32, session: u32) {
        self.sessions.insert(process, session);
        self.members.entry(session).or_default().push(process);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry((process, parent, session): (u32, u32, u32)) -> TreeEntry {
        TreeEntry { process, parent, session }
    }

    /// Simulates a plan. Returns the processes that couldn't inherit their session from their parent.
    fn simulate(wanted: &[(u32, u32, u32)], existing: &[(u32, u32)]) -> Vec<u32> {
        let wanted: Vec<TreeEntry> = wanted.iter().copied().map(entry).collect();
        let mut sessions: HashMap<u32, u32> = existing.iter().copied().collect();
        let steps = plan(&wanted, |process| sessions.get(&process).copied());
        let mut adopted = Vec::new();
        for step in steps {
            match step {
                Step::Create(TreeEntry { process, parent, session }) => {
                    assert!(parent == 1 || sessions.contains_key(&parent), "{process} before its parent");
                    if session != process && sessions.get(&parent) != Some(&session) {
                        adopted.push(process);
                    }
                    assert_eq!(sessions.insert(process, session), None);
                }
                Step::Setsid(process) => {
                    sessions.insert(process, process);
                }
            }
        }
        for TreeEntry { process, session, .. } in wanted {
            assert_eq!(sessions.get(&process), Some(&session), "{process}");
        }
        adopted
    }

    #[test]
    fn plain_trees_need_no_adoption() {
        assert_eq!(simulate(&[(2, 1, 2), (3, 2, 2), (4, 3, 2), (5, 2, 5), (6, 5, 5)], &[]), [0; 0]);
    }

    #[test]
    fn children_forked_before_setsid_are_created_first() {
        assert_eq!(simulate(&[(2, 1, 2), (3, 2, 3), (4, 3, 2), (5, 3, 3)], &[]), [0; 0]);
        // Three generations, each of which called setsid(2) after forking its child.
        assert_eq!(simulate(&[(2, 1, 2), (3, 2, 3), (4, 3, 4), (5, 4, 2), (6, 4, 4), (7, 3, 2)], &[]), [0; 0]);
    }

    #[test]
    fn existing_processes_are_taken_into_account() {
        assert_eq!(simulate(&[(2, 1, 2), (3, 2, 3), (4, 3, 2)], &[(2, 2), (3, 2)]), [0; 0]);
        assert_eq!(simulate(&[(2, 1, 2), (3, 2, 3), (4, 3, 3)], &[(2, 2), (3, 3)]), [0; 0]);
    }

    #[test]
    fn orphans_need_adoption() {
        assert_eq!(simulate(&[(2, 1, 2), (4, 1, 3), (5, 4, 3)], &[]), [4]);
        assert_eq!(simulate(&[(2, 1, 2), (5, 2, 9)], &[]), [5]);
    }

    #[test]
    fn an_adopted_process_comes_after_the_leader_of_its_session() {
        let steps = plan(&[(2, 1, 2), (3, 2, 9), (9, 2, 9)].map(entry), |_| None);
        assert_eq!(steps, [(2, 1, 2), (9, 2, 9), (3, 2, 9)].map(entry).map(Step::Create));
    }

    #[test]
    fn a_placeholder_goes_below_the_deepest_parent_that_adopts() {
        let wanted = [(2, 1, 2), (4, 1, 9), (3, 2, 2), (5, 3, 9)].map(entry);
        assert_eq!(plan(&wanted, |_| None), [0, 2, 3, 1].map(|index| Step::Create(wanted[index])));
        assert_eq!(unreachable(&wanted), []);
    }

    #[test]
    fn a_session_whose_leader_left_the_adopting_parent_is_unreachable() {
        assert_eq!(unreachable(&[(2, 1, 2), (9, 1, 9), (3, 2, 2), (4, 3, 9)].map(entry)), [entry((4, 3, 9))]);
    }
}
