//! The order in which processes are created, so that each ends up with its parent and in its session.
//!
//! A process starts in the session of its creator, and can leave that only for a session of its own. So a process whose parent is in
//! another session got there by one of two routes, and the plan repeats it:
//!
//! - It was *adopted*: a member of the session below the parent created it, through a process that has exited. If the session's leader
//!   has exited too, [`crate::process::stubs`] creates a placeholder for it below the parent.
//! - The parent created it before calling setsid(2). The parent then has to start in that session too, and so on upwards.

use std::collections::{HashMap, HashSet};

/// A process's PID, parent and session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Born {
    pub process: u32,
    pub parent: u32,
    pub session: u32,
}

/// One step of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Create the process in this session. If the session ID equals its PID, it leads the session.
    Make(Born),
    /// Have an existing process call setsid(2).
    Lead(u32),
}

/// Plans the creation of these processes, which must be sorted parents first. `session_of` returns the session of a
/// process that already exists. The plan includes [`unreachable()`] processes, whose step may fail.
pub(crate) fn plan(wanted: &[Born], session_of: impl Fn(u32) -> Option<u32>) -> Vec<Step> {
    Planner::run(wanted, session_of).steps
}

/// The processes whose session can't be reproduced by either route.
pub(crate) fn unreachable(wanted: &[Born]) -> Vec<Born> {
    Planner::run(wanted, |_| None).unreachable
}

/// The processes that have to be in one plan: those in another session than their parent's, the leaders of these sessions, and the
/// ancestors of both.
pub(crate) fn interdependent(all: &[Born]) -> HashSet<u32> {
    let tree = Tree::of(all);
    let strays = all.iter().filter(|born| tree.is_stray(born));
    let named = strays.flat_map(|born| [born.process, born.session]).filter(|process| tree.0.contains_key(process));
    named.flat_map(|process| tree.ancestors(process).chain([process])).collect()
}

struct Tree(HashMap<u32, Born>);

impl Tree {
    fn of(all: &[Born]) -> Tree {
        let mut known: HashMap<u32, Born> = HashMap::new();
        for born in all {
            // The parent was read before its setsid(2), and the child after it.
            if born.session == born.parent
                && let Some(parent) = known.get_mut(&born.parent)
            {
                parent.session = parent.process;
            }
            known.insert(born.process, *born);
        }
        Tree(known)
    }

    /// Iterates from the parent up to init. The length is bounded, because a layout from another node could contain a
    /// cycle.
    fn ancestors(&self, process: u32) -> impl Iterator<Item = u32> {
        let parent = |process: &u32| self.0.get(process).map(|born| born.parent);
        std::iter::successors(parent(&process), parent).take(self.0.len())
    }

    fn is_below(&self, process: u32, ancestor: u32) -> bool {
        self.ancestors(process).any(|found| found == ancestor)
    }

    /// Whether a process is in neither its own session nor its parent's.
    fn is_stray(&self, born: &Born) -> bool {
        born.session != born.process && self.0.get(&born.parent).is_none_or(|parent| parent.session != born.session)
    }
}

struct Planner {
    tree: Tree,
    children: HashMap<u32, Vec<u32>>,
    /// The session in which a process has to start. A leader without an entry can start in any.
    births: HashMap<u32, u32>,
    /// For each session without a leader, the process to create first: the placeholder becomes its sibling.
    anchors: HashMap<u32, u32>,
    /// The session of each process that exists after the steps so far.
    sessions: HashMap<u32, u32>,
    /// The processes that are or were in each session.
    members: HashMap<u32, Vec<u32>>,
    visited: HashSet<u32>,
    steps: Vec<Step>,
    unreachable: Vec<Born>,
}

impl Planner {
    fn run(wanted: &[Born], session_of: impl Fn(u32) -> Option<u32>) -> Planner {
        let mut planner = Planner {
            tree: Tree::of(wanted),
            children: HashMap::new(),
            births: HashMap::new(),
            anchors: HashMap::new(),
            sessions: HashMap::new(),
            members: HashMap::new(),
            visited: HashSet::new(),
            steps: Vec::new(),
            unreachable: Vec::new(),
        };
        let mut pending: Vec<Born> = wanted.iter().map(|born| planner.tree.0[&born.process]).collect();
        for born in &pending {
            planner.children.entry(born.parent).or_default().push(born.process);
            if born.session != born.process {
                planner.births.insert(born.process, born.session);
            }
            if let Some(session) = session_of(born.process) {
                planner.enter(born.process, session);
            }
        }
        planner.choose_routes(&pending);
        while let Some(&first) = pending.first() {
            let before = planner.visited.len();
            for born in &pending {
                if planner.is_ready(born) {
                    planner.visit(born.process);
                }
            }
            if planner.visited.len() == before {
                planner.unreachable.push(first);
                planner.visit(first.process);
            }
            pending.retain(|born| !planner.visited.contains(&born.process));
        }
        planner
    }

    /// Fills in `births` of leaders, and `anchors`.
    fn choose_routes(&mut self, all: &[Born]) {
        let tree = &self.tree;
        let is_new_stray = |born: &&Born| tree.is_stray(born) && !self.sessions.contains_key(&born.process);
        let strays: Vec<&Born> = all.iter().filter(is_new_stray).collect();
        // A leader can start in one session only. Sessions with a leader come first, since a placeholder can be put anywhere.
        let (led, leaderless): (Vec<&Born>, Vec<&Born>) =
            strays.iter().partition(|born| tree.0.contains_key(&born.session));
        for &&Born { process, session, .. } in led.iter().chain(&leaderless) {
            let can_adopt = |parent: u32| match tree.0.get(&session) {
                Some(leader) => tree.is_below(leader.process, parent),
                None => leaderless.iter().all(|born| born.session != session || tree.is_below(born.process, parent)),
            };
            let mut top = process;
            let is_inherited = loop {
                let Some(parent) = tree.0.get(&tree.0[&top].parent) else { break false };
                if parent.session == session || self.births.get(&parent.process) == Some(&session) {
                    break true;
                }
                if self.births.contains_key(&parent.process) || can_adopt(parent.process) {
                    break false;
                }
                self.births.insert(parent.process, session);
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

    fn is_ready(&self, born: &Born) -> bool {
        if self.tree.0.contains_key(&born.parent) && !self.visited.contains(&born.parent) {
            return false;
        }
        let Some(birth) = self.births.get(&born.process) else { return true };
        let can_create =
            |member: &u32| self.sessions.get(member) == Some(birth) && self.tree.is_below(*member, born.parent);
        self.sessions.contains_key(&born.process)
            || self.sessions.get(&born.parent) == Some(birth)
            || self.anchors.get(birth) == Some(&born.process)
            || self.has_placeholder_below(*birth, born.parent)
            || self.members.get(birth).is_some_and(|members| members.iter().any(can_create))
    }

    fn has_placeholder_below(&self, session: u32, ancestor: u32) -> bool {
        let anchor = self.anchors.get(&session).filter(|anchor| self.visited.contains(anchor));
        anchor.is_some_and(|anchor| self.tree.is_below(*anchor, ancestor))
    }

    /// Creates a process. If it has to start in another session, also creates its children of that session, and has it leave.
    fn visit(&mut self, process: u32) {
        if !self.visited.insert(process) {
            return;
        }
        let born = self.tree.0[&process];
        if !self.sessions.contains_key(&process) {
            let session = self.births.get(&process).copied().unwrap_or(process);
            self.steps.push(Step::Make(Born { session, ..born }));
            self.enter(process, session);
        }
        let session = self.sessions[&process];
        if born.session == process && session != process {
            for child in self.children.remove(&process).unwrap_or_default() {
                if self.births.get(&child) == Some(&session) {
                    self.visit(child);
                }
            }
            self.steps.push(Step::Lead(process));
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

    fn born((process, parent, session): (u32, u32, u32)) -> Born {
        Born { process, parent, session }
    }

    /// Simulates a plan. Returns the processes that couldn't inherit their session from their parent.
    fn carry_out(wanted: &[(u32, u32, u32)], there: &[(u32, u32)]) -> Vec<u32> {
        let wanted: Vec<Born> = wanted.iter().copied().map(born).collect();
        let mut sessions: HashMap<u32, u32> = there.iter().copied().collect();
        let steps = plan(&wanted, |process| sessions.get(&process).copied());
        let mut astray = Vec::new();
        for step in steps {
            match step {
                Step::Make(Born { process, parent, session }) => {
                    assert!(parent == 1 || sessions.contains_key(&parent), "{process} before its parent");
                    if session != process && sessions.get(&parent) != Some(&session) {
                        astray.push(process);
                    }
                    assert_eq!(sessions.insert(process, session), None);
                }
                Step::Lead(process) => {
                    sessions.insert(process, process);
                }
            }
        }
        for Born { process, session, .. } in wanted {
            assert_eq!(sessions.get(&process), Some(&session), "{process}");
        }
        astray
    }

    #[test]
    fn plain_trees_are_made_as_they_are() {
        assert_eq!(carry_out(&[(2, 1, 2), (3, 2, 2), (4, 3, 2), (5, 2, 5), (6, 5, 5)], &[]), []);
    }

    #[test]
    fn children_of_the_time_before_the_session_come_first() {
        assert_eq!(carry_out(&[(2, 1, 2), (3, 2, 3), (4, 3, 2), (5, 3, 3)], &[]), []);
        // Three generations, each of which called setsid(2) after forking its child.
        assert_eq!(carry_out(&[(2, 1, 2), (3, 2, 3), (4, 3, 4), (5, 4, 2), (6, 4, 4), (7, 3, 2)], &[]), []);
    }

    #[test]
    fn what_is_there_already_is_taken_into_account() {
        assert_eq!(carry_out(&[(2, 1, 2), (3, 2, 3), (4, 3, 2)], &[(2, 2), (3, 2)]), []);
        assert_eq!(carry_out(&[(2, 1, 2), (3, 2, 3), (4, 3, 3)], &[(2, 2), (3, 3)]), []);
    }

    #[test]
    fn orphans_are_left_to_others() {
        assert_eq!(carry_out(&[(2, 1, 2), (4, 1, 3), (5, 4, 3)], &[]), [4]);
        assert_eq!(carry_out(&[(2, 1, 2), (5, 2, 9)], &[]), [5]);
    }

    #[test]
    fn an_adopted_process_comes_after_the_leader_of_its_session() {
        let steps = plan(&[(2, 1, 2), (3, 2, 9), (9, 2, 9)].map(born), |_| None);
        assert_eq!(steps, [(2, 1, 2), (9, 2, 9), (3, 2, 9)].map(born).map(Step::Make));
    }

    #[test]
    fn a_placeholder_goes_below_the_deepest_parent_that_adopts() {
        let wanted = [(2, 1, 2), (4, 1, 9), (3, 2, 2), (5, 3, 9)].map(born);
        assert_eq!(plan(&wanted, |_| None), [0, 2, 3, 1].map(|index| Step::Make(wanted[index])));
        assert_eq!(unreachable(&wanted), []);
    }

    #[test]
    fn a_session_whose_leader_left_the_adopting_parent_is_unreachable() {
        assert_eq!(unreachable(&[(2, 1, 2), (9, 1, 9), (3, 2, 2), (4, 3, 9)].map(born)), [born((4, 3, 9))]);
    }
}
