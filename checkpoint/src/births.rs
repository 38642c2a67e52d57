//! The order in which processes are made, so that each gets into its session.
//!
//! A process is born into the session of the process that makes it, and can leave that only for a session of its own. So a process whose
//! children are in another session than itself made them before it left: it has to be born into their session too, make them, and make its own
//! session then. That may concern its parent in turn, and so on.
//!
//! Left out: a process that came to its parent when its real one ended. Its session may be any; [`crate::stubs`] looks after that.

use std::collections::HashMap;

/// A process with its place among others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Born {
    pub process: u32,
    pub parent: u32,
    pub session: u32,
}

/// One thing to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Make the process, in this session. If that has the process's own number, the process leads it.
    Make(Born),
    /// Have the process, which is there, make a session of its own.
    Lead(u32),
}

/// What to do for these processes, of which parents come before their children. `session_of` is the session of a process that is there
/// already.
pub(crate) fn plan(wanted: &[Born], session_of: impl Fn(u32) -> Option<u32>) -> Vec<Step> {
    let mut known: HashMap<u32, Born> = HashMap::new();
    for born in wanted {
        // Somebody who was looked at before making a session; a child of theirs shows that they have.
        if born.session == born.parent
            && let Some(parent) = known.get_mut(&born.parent)
        {
            parent.session = parent.process;
        }
        known.insert(born.process, *born);
    }
    let births = births(wanted, &known);
    let mut children: HashMap<u32, Vec<u32>> = HashMap::new();
    let mut next: Vec<Task> = Vec::new();
    for born in wanted.iter().rev() {
        if known.contains_key(&born.parent) {
            children.entry(born.parent).or_default().push(born.process);
        } else {
            next.push(Task::Process(born.process));
        }
    }

    let mut steps = Vec::new();
    while let Some(task) = next.pop() {
        match task {
            Task::Lead(process) => steps.push(Step::Lead(process)),
            Task::Process(process) => {
                let Some(&born) = known.get(&process) else { continue };
                let leads = born.session == process;
                let birth = births.get(&process).copied();
                let is_to_leave = match session_of(process) {
                    Some(session) => leads && session != process,
                    None => {
                        steps.push(Step::Make(Born { session: birth.unwrap_or(born.session), ..born }));
                        leads && birth.is_some()
                    }
                };
                let mut later = children.remove(&process).unwrap_or_default();
                // The last of `next` is the first to be done.
                let is_born_before =
                    |child: &u32| is_to_leave && births.get(child).is_some_and(|birth| *birth != process);
                let before: Vec<u32> = later.iter().copied().filter(is_born_before).collect();
                later.retain(|child| !before.contains(child));
                next.extend(later.into_iter().map(Task::Process));
                next.extend(is_to_leave.then_some(Task::Lead(process)));
                next.extend(before.into_iter().map(Task::Process));
            }
        }
    }
    steps
}

enum Task {
    Process(u32),
    Lead(u32),
}

/// The sessions that processes are born into, of those for which it matters.
fn births(wanted: &[Born], known: &HashMap<u32, Born>) -> HashMap<u32, u32> {
    let mut births: HashMap<u32, u32> = HashMap::new();
    // Children first.
    for Born { process, parent, .. } in wanted.iter().rev() {
        let Some(born) = known.get(process) else { continue };
        if born.session != *process {
            births.insert(*process, born.session);
        }
        let Some(&birth) = births.get(process) else { continue };
        if known.get(parent).is_some_and(|parent| parent.session == parent.process && parent.process != birth) {
            births.entry(*parent).or_insert(birth);
        }
    }
    births
}

#[cfg(test)]
mod tests {
    use super::*;

    fn born((process, parent, session): (u32, u32, u32)) -> Born {
        Born { process, parent, session }
    }

    /// Carries a plan out as a kernel would; returns who couldn't get into their session at their birth.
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
        // Three generations, each of which left the session of its child.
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
        // Whoever has a child of another session is taken to have been in that as well.
        assert_eq!(carry_out(&[(2, 1, 2), (5, 2, 9)], &[]), [2]);
    }
}
