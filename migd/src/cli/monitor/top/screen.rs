//! Draws `migd top`. Everything but the jobs' commands fits into 80 columns and 24 rows.

use api::stats::{JobStats, NodeStats};
use api::{Cpus, MigrationRecord, NodeLoad, RecordedOutcome};
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, List, Paragraph, Row, Table, Wrap};

use super::state::{Order, Pane, Prompt, State};
use crate::cli::migrate::move_job::time;
use crate::cli::monitor::stats::{JOB_HEADER, job_row, memory_used, node_state, or_dash};
use crate::cli::shared::duration::age;
use crate::cli::shared::output::{command_line, sanitize, size};

const KEYS: [(&str, &str); 7] = [
    ("↑↓", "select"),
    ("Tab", "jobs/nodes"),
    ("m", "move"),
    ("d", "drain"),
    ("u", "undrain"),
    ("s", "sort"),
    ("q", "quit"),
];
/// The width of a size, such as `999.9 MB`.
const SIZE: u16 = 8;
/// Longer names of nodes and jobs are cut off.
const NAME_MAX: usize = 24;
pub const MIGRATIONS_MAX: usize = 4;
const NOTICE_LINES_MAX: usize = 3;

pub fn draw(frame: &mut Frame<'_>, state: &mut State) {
    let area = frame.area();
    let (migrations, notice) = (migrations(state), notice(state));
    let node_rows = cells(state.stats.nodes.len()).min((area.height / 3).max(1));
    let migration_rows = if migrations.is_empty() { 0 } else { 1 + cells(migrations.len()) };
    let notice_rows = cells(notice.width().div_ceil(area.width.max(1).into()).min(NOTICE_LINES_MAX));
    let heights =
        [Length(2), Length(node_rows + 1), Length(1), Fill(1), Length(migration_rows), Length(notice_rows), Length(1)];
    let [title, nodes, _, jobs, moving, messages, keys] = Layout::vertical(heights).areas(area);
    frame.render_widget(summary(state), title);
    draw_nodes(frame, nodes, state);
    draw_jobs(frame, jobs, state);
    let [heading, list] = Layout::vertical([Length(1), Fill(1)]).areas(moving);
    frame.render_widget(Line::styled("MIGRATIONS", header_style(false)), heading);
    frame.render_widget(Paragraph::new(migrations), list);
    frame.render_widget(Paragraph::new(notice).wrap(Wrap { trim: true }), messages);
    let key = |(key, action)| [Span::from(key).bold(), Span::from(format!(" {action}  ")).dim()];
    frame.render_widget(Line::from_iter(KEYS.into_iter().flat_map(key)), keys);
    if let Some(prompt) = &mut state.prompt {
        draw_prompt(frame, prompt);
    }
}

fn summary(state: &State) -> Line<'static> {
    let nodes = &state.stats.nodes;
    let loads = || nodes.iter().filter_map(|node| node.load.as_ref());
    let cpus = |of: fn(&NodeLoad) -> Cpus| loads().map(of).sum::<Cpus>().as_f64();
    let bytes = |of: fn(&NodeLoad) -> u64| size(loads().map(of).fold(0, u64::saturating_add));
    let text = format!(
        "  nodes {}/{} up  jobs {}  CPUs {:.1}/{}  memory {}/{}",
        nodes.iter().filter(|node| node.alive).count(),
        nodes.len(),
        state.stats.jobs.len(),
        cpus(|load| load.cpu_used),
        cpus(|load| load.cpus),
        bytes(memory_used),
        bytes(|load| load.memory_total_bytes),
    );
    Line::from_iter(["migd top".bold(), text.into()])
}

fn draw_nodes(frame: &mut Frame<'_>, area: Rect, state: &mut State) {
    let name = name_width(state.stats.nodes.iter().map(|node| &node.name), area.width / 6);
    let widths = [name, 7, 0, 6, 0, 4, SIZE, SIZE];
    let bar_width = area.width.saturating_sub(widths.iter().map(|width| width + 1).sum::<u16>() - 1) / 2;
    let row = |node: &NodeStats| {
        let color = if !node.alive {
            Color::Red
        } else if node.drained {
            Color::Yellow
        } else {
            Color::Green
        };
        let mut row = vec![Line::from(sanitize(&node.name)), Line::from(node_state(node)).fg(color)];
        if let Some(load) = &node.load {
            let is_overloaded = load.runnable.as_f64() > load.cpus.as_f64() + 0.5;
            row.extend([
                bar(load.cpu_used.as_f64() / load.cpus.as_f64(), bar_width),
                number(load.runnable.to_string()).fg(if is_overloaded { Color::Red } else { Color::Reset }),
                bar(memory_used(load) as f64 / load.memory_total_bytes as f64, bar_width),
                number(load.jobs.to_string()),
                number(size(load.receive_bytes_per_second)),
                number(size(load.transmit_bytes_per_second)),
            ]);
        }
        Row::new(row)
    };
    let header = ["NODE", "STATE", "CPU", "LOAD", "MEMORY", "JOBS", "RX/S", "TX/S"].into_iter().enumerate();
    let header = header.map(|(column, text)| if matches!(column, 3 | 5..) { number(text.into()) } else { text.into() });
    let widths = widths.map(|width| if width == 0 { bar_width } else { width });
    let table = Table::new(state.stats.nodes.iter().map(row), widths);
    frame.render_stateful_widget(pane(table, Row::new(header), state.focus == Pane::Nodes), area, &mut state.nodes);
}

fn draw_jobs(frame: &mut Frame<'_>, area: Rect, state: &mut State) {
    let numbers = [7, 5, SIZE, SIZE, 6, SIZE, SIZE];
    let for_names = area.width.saturating_sub(numbers.iter().map(|width| width + 1).sum::<u16>() + 1);
    let node = name_width(state.stats.jobs.iter().map(|job| &job.node), for_names * 2 / 5);
    let name = name_width(state.stats.jobs.iter().map(|job| &job.name), for_names.saturating_sub(node));
    let mut widths: Vec<u16> = [name, node].into_iter().chain(numbers).collect();
    widths.extend(for_names.checked_sub(name + node + 1).filter(|left| *left >= 7));
    let aligned = |(column, text): (usize, String)| if column < 2 { Line::from(text) } else { number(text) };
    let row = |job: &JobStats| {
        let row = Row::new(
            job_row(job).into_iter().enumerate().map(aligned).chain([command_line(&job.command).dim().into()]),
        );
        if job.moving_to.is_some() { row.yellow() } else { row }
    };
    let sorted: &[usize] = match state.order {
        Order::Name => &[0],
        Order::Node => &[1],
        Order::Cpu => &[2],
        Order::Memory => &[4],
        Order::Connections => &[6],
        Order::Traffic => &[7, 8],
    };
    let header = JOB_HEADER.into_iter().enumerate().map(|(column, text)| {
        let text = if column == 0 { "JOB" } else { text };
        aligned((column, if sorted.contains(&column) && column >= 2 { format!("▾{text}") } else { text.to_owned() }))
            .style(if sorted.contains(&column) { Style::new().underlined() } else { Style::new() })
    });
    let table = Table::new(state.stats.jobs.iter().map(row), widths);
    let header = Row::new(header.chain(["COMMAND".into()]));
    frame.render_stateful_widget(pane(table, header, state.focus == Pane::Jobs), area, &mut state.jobs);
}

fn pane<'a>(table: Table<'a>, header: Row<'a>, has_focus: bool) -> Table<'a> {
    let selected = if has_focus { Style::new().reversed() } else { Style::new() };
    table.header(header.style(header_style(has_focus))).row_highlight_style(selected)
}

fn header_style(has_focus: bool) -> Style {
    Style::new().black().bg(if has_focus { Color::Cyan } else { Color::Gray })
}

/// The migrations in progress, and then the latest others.
fn migrations(state: &State) -> Vec<Line<'static>> {
    let line = |job: &JobStats| {
        let memory = or_dash(job.load.map(|load| size(load.memory_bytes)));
        let text = format!("{}  {} → {}  in progress, {memory}", job.name, job.node, job.moving_to.as_ref()?);
        Some(Line::from(sanitize(&text)).yellow())
    };
    let mut lines: Vec<_> = state.stats.jobs.iter().filter_map(line).collect();
    if lines.len() > MIGRATIONS_MAX {
        let more = lines.split_off(MIGRATIONS_MAX - 1).len();
        lines.push(Line::from(format!("and {more} more")).yellow());
    }
    let ended = state.migrations.iter().rev().filter(|record| record.outcome != RecordedOutcome::InProgress);
    lines.extend(ended.map(ended_migration).take(MIGRATIONS_MAX - lines.len()));
    lines
}

fn ended_migration(record: &MigrationRecord) -> Line<'static> {
    let MigrationRecord { job, source, target, outcome, .. } = record;
    let ago = age(api::unix_ms().saturating_sub(record.started_ms));
    let mut parts = vec![format!("{job}  {source} → {target}  {outcome} {ago} ago")];
    parts.extend(record.downtime_us.map(|downtime| format!("downtime {}", time(downtime))));
    parts.extend(record.bytes.map(size));
    parts.extend(record.cause.as_deref().or(record.initiator.reason()).map(str::to_owned));
    Line::from(sanitize(&parts.join(", "))).fg(if *outcome == RecordedOutcome::Moved {
        Color::Reset
    } else {
        Color::Red
    })
}

/// The most important message.
fn notice(state: &State) -> Line<'static> {
    match (&state.failure, &state.message) {
        (Some(failure), _) => Line::from(sanitize(&format!("the figures are outdated: {failure}"))).red(),
        (None, Some(message)) => {
            Line::from(message.text.clone()).fg(if message.is_error { Color::Red } else { Color::Green })
        }
        (None, None) => Line::from(sanitize(&state.stats.warnings.join("; "))).yellow(),
    }
}

fn draw_prompt(frame: &mut Frame<'_>, prompt: &mut Prompt) {
    let mut window = |title: String, keys: &'static str, rows: usize| {
        let width = cells(title.len().max(keys.len()).max(NAME_MAX + 20)).saturating_add(2);
        let area = frame.area().centered(Length(width), Length(cells(rows).saturating_add(2)));
        let block = Block::bordered().title(sanitize(&title).bold()).title_bottom(keys);
        let inner = block.inner(area);
        frame.render_widget(Clear, area);
        frame.render_widget(block, area);
        inner
    };
    match prompt {
        Prompt::Move { job, targets, list } => {
            let area = window(format!(" Move job {} to ", job.name), " Enter moves, Esc cancels ", targets.len());
            let targets = List::new(targets.iter().map(|name| sanitize(name)));
            frame.render_stateful_widget(targets.highlight_style(Style::new().reversed()), area, list);
        }
        Prompt::Drain { node } => {
            let area = window(format!(" Drain node {node}? "), " y drains, Esc cancels ", 1);
            frame.render_widget("All of its jobs move to other nodes.", area);
        }
    }
}

/// A bar for a share, followed by its percentage.
fn bar(share: f64, width: u16) -> Line<'static> {
    let share = if share.is_nan() { 0.0 } else { share.clamp(0.0, 1.0) };
    let length = usize::from(width.saturating_sub(5));
    let filled = (share * length as f64).round() as usize;
    let color = match share {
        0.9.. => Color::Red,
        0.7.. => Color::Yellow,
        _ => Color::Green,
    };
    let percent = format!("{:4.0}%", share * 100.0);
    Line::from_iter(["■".repeat(filled).fg(color), "·".repeat(length - filled).dim(), percent.into()])
}

fn number(text: String) -> Line<'static> {
    Line::from(text).right_aligned()
}

/// The width of a column of names, at most `max` unless its header needs more.
fn name_width<'a>(names: impl Iterator<Item = &'a String>, max: u16) -> u16 {
    cells(names.map(String::len).max().unwrap_or(0).min(NAME_MAX)).min(max).max(4)
}

fn cells(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::KeyCode;

    use super::super::state::tests::figures;
    use super::*;

    fn screen(state: &mut State, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, state)).unwrap();
        terminal.backend().buffer().content().iter().map(ratatui::buffer::Cell::symbol).collect()
    }

    #[test]
    fn any_size_and_any_name_can_be_drawn() {
        let (mut stats, migrations) = figures(&[("\x1b[2Jweb", u32::MAX), (&"long".repeat(99), 0)]);
        (stats.jobs[0].command, stats.jobs[0].moving_to) = (vec!["\x1b]0;title\x07".into()], Some("\n".into()));
        let mut state = State::new((stats, migrations));
        assert!(screen(&mut state, 200, 50).contains(r"$'\033]0;title\007'"));
        state.press(KeyCode::Char('m').into());
        for (width, height) in [(0, 0), (1, 1), (7, 3), (40, 10), (80, 24), (500, 200)] {
            assert!(!screen(&mut state, width, height).contains(char::is_control));
        }
    }
}
