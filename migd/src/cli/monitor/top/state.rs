//! What `migd top` shows, and how keys change it. No I/O.

use std::cmp::Reverse;

use api::MigrationRecord;
use api::stats::{ClusterStats, JobStats, NodeStats};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::widgets::{ListState, TableState};

use crate::cli::shared::output::sanitize;

/// The number of rows that PgUp and PgDn move by.
const PAGE: usize = 10;

/// The cluster's load, and its latest migrations with the oldest first.
pub type Figures = (ClusterStats, Vec<MigrationRecord>);

pub struct State {
    pub stats: ClusterStats,
    pub migrations: Vec<MigrationRecord>,
    /// Why the last update has failed.
    pub failure: Option<String>,
    pub focus: Pane,
    pub order: Order,
    pub nodes: TableState,
    pub jobs: TableState,
    /// Whether the selection follows its job when the order changes. It does once a key has moved it.
    follows_job: bool,
    pub prompt: Option<Prompt>,
    pub message: Option<Message>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pane {
    Nodes,
    Jobs,
}

/// The order of the jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Name,
    Node,
    Cpu,
    Memory,
    Connections,
    Traffic,
}

/// A question that takes all keys until it is answered.
pub enum Prompt {
    Move { job: Box<JobStats>, targets: Vec<String>, list: ListState },
    Drain { node: String },
}

/// The result of a command.
pub struct Message {
    pub text: String,
    pub is_error: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Quit,
    /// Run `migd` with these arguments.
    Run(Vec<String>),
}

impl Message {
    pub fn note(text: impl AsRef<str>) -> Message {
        Message { text: sanitize(text.as_ref()), is_error: false }
    }

    pub fn error(text: impl AsRef<str>) -> Message {
        Message { is_error: true, ..Message::note(text) }
    }
}

impl State {
    pub fn new((stats, migrations): Figures) -> State {
        let first = TableState::new().with_selected(0);
        let mut state = State {
            stats,
            migrations,
            failure: None,
            focus: Pane::Jobs,
            order: Order::Cpu,
            nodes: first,
            jobs: first,
            follows_job: false,
            prompt: None,
            message: None,
        };
        state.sort(None);
        state
    }

    pub fn update(&mut self, figures: Result<Figures, String>) {
        self.failure = figures.as_ref().err().cloned();
        let Ok(figures) = figures else { return };
        let (job, node) = (self.job().map(|job| job.id.clone()), self.node().map(|node| node.name.clone()));
        (self.stats, self.migrations) = figures;
        let position = self.stats.nodes.iter().position(|other| Some(&other.name) == node.as_ref());
        self.nodes.select(position.or(Some(0)));
        self.sort(job);
    }

    fn sort(&mut self, selected: Option<String>) {
        let jobs = &mut self.stats.jobs;
        jobs.sort_by(|a, b| a.name.cmp(&b.name));
        match self.order {
            Order::Name => {}
            Order::Node => jobs.sort_by(|a, b| a.node.cmp(&b.node)),
            Order::Cpu => jobs.sort_by_key(|job| Reverse(job.load.map(|load| load.cpu_used))),
            Order::Memory => jobs.sort_by_key(|job| Reverse(job.load.map(|load| load.memory_bytes))),
            Order::Connections => jobs.sort_by_key(|job| Reverse(job.connections)),
            Order::Traffic => jobs.sort_by_key(|job| {
                Reverse(
                    job.load.map(|load| load.receive_bytes_per_second.saturating_add(load.transmit_bytes_per_second)),
                )
            }),
        }
        let position = jobs.iter().position(|job| self.follows_job && Some(&job.id) == selected.as_ref());
        let row = position.or(self.jobs.selected()).unwrap_or(0);
        self.jobs.select(Some(row.min(jobs.len().saturating_sub(1))));
    }

    fn job(&self) -> Option<&JobStats> {
        self.stats.jobs.get(self.jobs.selected()?)
    }

    fn node(&self) -> Option<&NodeStats> {
        self.stats.nodes.get(self.nodes.selected()?)
    }

    /// The node to which `d` and `u` apply.
    fn node_name(&self) -> Option<String> {
        match self.focus {
            Pane::Nodes => self.node().map(|node| node.name.clone()),
            Pane::Jobs => self.job().map(|job| job.node.clone()),
        }
    }

    pub fn press(&mut self, key: KeyEvent) -> Option<Action> {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return (key.code == KeyCode::Char('c')).then_some(Action::Quit);
        }
        self.message = None;
        if let Some(prompt) = self.prompt.take() {
            return self.answer(prompt, key.code);
        }
        match (key.code, self.focus) {
            (KeyCode::Char('q'), _) => return Some(Action::Quit),
            (KeyCode::Tab | KeyCode::BackTab, Pane::Jobs) => self.focus = Pane::Nodes,
            (KeyCode::Tab | KeyCode::BackTab, Pane::Nodes) => self.focus = Pane::Jobs,
            (KeyCode::Char('s'), _) => {
                self.order = self.order.next();
                self.sort(self.job().map(|job| job.id.clone()));
            }
            (KeyCode::Char('m'), Pane::Jobs) => {
                let job = self.job()?.clone();
                let able = self.stats.nodes.iter().filter(|node| node.alive && !node.drained && node.name != job.node);
                let targets = std::iter::once("best".to_owned()).chain(able.map(|node| node.name.clone())).collect();
                self.prompt = Some(Prompt::Move {
                    job: Box::new(job),
                    targets,
                    list: ListState::default().with_selected(Some(0)),
                });
            }
            (KeyCode::Char('d'), _) => self.prompt = Some(Prompt::Drain { node: self.node_name()? }),
            (KeyCode::Char('u'), _) => {
                let node = self.node_name()?;
                return self.run(&["undrain", "--", &node], &format!("undraining node {node}"));
            }
            (code, Pane::Nodes) => self.nodes.select(Some(step(code, self.nodes.selected(), self.stats.nodes.len())?)),
            (code, Pane::Jobs) => {
                self.jobs.select(Some(step(code, self.jobs.selected(), self.stats.jobs.len())?));
                self.follows_job = true;
            }
        }
        None
    }

    fn answer(&mut self, prompt: Prompt, code: KeyCode) -> Option<Action> {
        match (prompt, code) {
            (Prompt::Drain { node }, KeyCode::Char('y')) => {
                self.run(&["drain", "--", &node], &format!("draining node {node}"))
            }
            (Prompt::Move { job, targets, list }, KeyCode::Enter) => {
                let target = targets.get(list.selected()?)?;
                self.run(&["move", "--", &job.id, target], &format!("moving job {} to {target}", job.name))
            }
            (Prompt::Move { job, targets, mut list }, code) => {
                list.select(Some(step(code, list.selected(), targets.len())?));
                self.prompt = Some(Prompt::Move { job, targets, list });
                None
            }
            (Prompt::Drain { .. }, _) => None,
        }
    }

    fn run(&mut self, arguments: &[&str], what: &str) -> Option<Action> {
        self.message = Some(Message::note(what));
        Some(Action::Run(arguments.iter().map(|&argument| argument.to_owned()).collect()))
    }
}

impl Order {
    fn next(self) -> Order {
        match self {
            Order::Name => Order::Node,
            Order::Node => Order::Cpu,
            Order::Cpu => Order::Memory,
            Order::Memory => Order::Connections,
            Order::Connections => Order::Traffic,
            Order::Traffic => Order::Name,
        }
    }
}

/// The row that a key selects; `None` for a key that doesn't move the selection.
fn step(code: KeyCode, row: Option<usize>, rows: usize) -> Option<usize> {
    let row = row.unwrap_or(0);
    let wanted = match code {
        KeyCode::Up | KeyCode::Char('k') => row.saturating_sub(1),
        KeyCode::Down | KeyCode::Char('j') => row + 1,
        KeyCode::PageUp => row.saturating_sub(PAGE),
        KeyCode::PageDown => row + PAGE,
        KeyCode::Home => 0,
        KeyCode::End => usize::MAX,
        _ => return None,
    };
    Some(wanted.min(rows.saturating_sub(1)))
}

#[cfg(test)]
pub(super) mod tests {
    use api::{Cpus, JobLoad, NodeLoad};

    use super::*;

    /// Three nodes, of which `c` is down, and jobs on `a` with these names and thousandths of a CPU.
    pub fn figures(jobs: &[(&str, u32)]) -> Figures {
        let mut stats = ClusterStats::default();
        for name in ["a", "b", "c"] {
            let mut node = NodeStats::new(name.into());
            (node.alive, node.load) = (name != "c", (name != "c").then(NodeLoad::default));
            stats.nodes.push(node);
        }
        for &(name, millis) in jobs {
            let mut job = JobStats::new(format!("id-{name}"), name.into(), "a".into());
            job.load.insert(JobLoad::default()).cpu_used = Cpus::from_millis(millis);
            stats.jobs.push(job);
        }
        (stats, Vec::new())
    }

    fn press(state: &mut State, keys: &[KeyCode]) -> Vec<Action> {
        keys.iter().filter_map(|&code| state.press(code.into())).collect()
    }

    fn run(arguments: &[&str]) -> [Action; 1] {
        [Action::Run(arguments.iter().map(ToString::to_string).collect())]
    }

    #[test]
    fn the_selected_job_moves_although_the_order_has_changed() {
        let mut state = State::new(figures(&[("db", 900), ("web", 100)]));
        press(&mut state, &[KeyCode::Down]);
        state.update(Ok(figures(&[("db", 100), ("web", 900)])));
        let keys = [KeyCode::Char('m'), KeyCode::End, KeyCode::Enter];
        assert_eq!(press(&mut state, &keys), run(&["move", "--", "id-web", "b"]));
    }

    #[test]
    fn a_drain_needs_a_confirmation() {
        let mut state = State::new(figures(&[]));
        assert_eq!(press(&mut state, &['m', 'd', 'y', 'u', 'j'].map(KeyCode::Char)), [], "no job is selected");
        assert_eq!(press(&mut state, &[KeyCode::Tab, KeyCode::Down, KeyCode::Char('d'), KeyCode::Enter]), []);
        assert_eq!(press(&mut state, &['d', 'y'].map(KeyCode::Char)), run(&["drain", "--", "b"]));
    }
}
