//! The report section of `migd bench compare`.

use host::units::format_size;

use super::report::{Compare, Run, Unavailable};
use super::test::{TESTS, Test};
use crate::chart::{Bar, Chart, Panel, colour, figure, panels, with_range};
use crate::report::{Section, Table};
use crate::stack::Stack;
use crate::statistics::Spread;

impl Compare {
    /// The comparison as a section of a report.
    pub(crate) fn section(&self) -> Section {
        let (bulk, small): (Vec<_>, Vec<_>) = TESTS.into_iter().partition(|(test, _)| test.is_bulk());
        let throughput: Vec<Panel> = bulk.iter().filter_map(|&(test, n)| self.panel(test, n)).collect();
        let mut requests: Vec<Panel> = small.iter().filter_map(|&(test, n)| self.panel(test, n)).collect();
        requests.extend(self.p99_panel());
        let cost: Vec<Panel> = bulk.iter().filter_map(|&(test, n)| self.cost_panel(test, n)).collect();
        let chart = |name, caption: &str, title: &str, of: &[Panel]| Chart {
            name,
            caption: caption.to_owned(),
            svg: panels(title, of),
        };
        Section {
            title: "Throughput and latency".to_owned(),
            intro: "The same unmodified programs run on each stack: `kernel` is a plain process; `migd` is a job \
                before a migration and `migd-moved` after one; `home-routed` is a job after `migd move --sockets \
                home`; `smoltcp` is another user-space TCP over a TUN device; `criu` is kernel TCP after a dump and \
                restore; `pasta` is a plain process behind that user-space relay. Sending and receiving are from the server's point of view."
                .to_owned(),
            charts: vec![
                chart("throughput", "Bulk throughput by stack.", "Bulk throughput", &throughput),
                chart("requests", "Latency, request rate and connection rate.", "Requests and connections", &requests),
                chart("cost", "CPU time of the whole machine per gigabyte.", "CPU time per gigabyte", &cost),
            ],
            tables: vec![self.ratio_table(), self.table(), self.cost_table(), self.source_table()],
            notes: self.notes(),
        }
    }

    fn bars(&self, test: Test, streams: u32, of: impl Fn(&Run) -> Option<Spread>) -> Vec<Bar> {
        let bar = |stack: Stack| {
            let Spread { median, min, max } = of(self.run(stack, test, streams)?)?;
            Some(Bar { label: stack.name().to_owned(), colour: colour(stack), value: median, min, max })
        };
        Stack::ALL.into_iter().filter_map(bar).collect()
    }

    fn panel(&self, test: Test, streams: u32) -> Option<Panel> {
        let bars = self.bars(test, streams, |run| Some(run.spread));
        let better = if test == Test::Rr { "lower is better" } else { "higher is better" };
        let unit = if test == Test::Rr { "microseconds, median" } else { test.unit() };
        let subtitle = format!("{unit}; {better}");
        (!bars.is_empty()).then(|| Panel { title: test.title(streams), subtitle, bars, note: self.missing(test) })
    }

    fn p99_panel(&self) -> Option<Panel> {
        let single = |value: f64| Spread { median: value, min: value, max: value };
        let bars = self.bars(Test::Rr, 1, |run| run.p99.map(single));
        (!bars.is_empty()).then(|| Panel {
            title: "Round trip, 99th percentile".to_owned(),
            subtitle: "microseconds; lower is better".to_owned(),
            bars,
            note: self.missing(Test::Rr),
        })
    }

    fn cost_panel(&self, test: Test, streams: u32) -> Option<Panel> {
        let bars = self.bars(test, streams, |run| run.cpu_s_per_gb);
        (!bars.is_empty()).then(|| Panel {
            title: test.title(streams),
            subtitle: "CPU seconds per gigabyte; lower is better".to_owned(),
            bars,
            note: self.missing(test),
        })
    }

    fn missing(&self, test: Test) -> String {
        let applies = |one: &&Unavailable| one.test.is_none_or(|which| which == test);
        let mut names: Vec<_> = self.unavailable.iter().filter(applies).map(|one| one.stack).collect();
        names.retain(|&stack| !self.runs.iter().any(|run| (run.stack, run.test) == (stack, test)));
        names.sort();
        names.dedup();
        let names: Vec<_> = names.into_iter().map(Stack::name).collect();
        if names.is_empty() { String::new() } else { format!("not available: {}", names.join(", ")) }
    }

    /// A table row: `label`, then one cell per stack.
    fn row(&self, label: String, test: Test, streams: u32, cell: impl Fn(&Run) -> Option<String>) -> Vec<String> {
        let cell = |stack| self.run(stack, test, streams).and_then(&cell).unwrap_or_else(|| "-".into());
        std::iter::once(label).chain(self.stacks().map(cell)).collect()
    }

    /// The stacks that have results.
    fn stacks(&self) -> impl Iterator<Item = Stack> {
        Stack::ALL.into_iter().filter(|stack| self.runs.iter().any(|run| run.stack == *stack))
    }

    /// The tests that have results.
    fn tests(&self) -> impl Iterator<Item = (Test, u32)> {
        TESTS.into_iter().filter(|case| self.runs.iter().any(|run| (run.test, run.streams) == *case))
    }

    fn table_by_stack(&self, title: &str, rows: Vec<Vec<String>>) -> Table {
        let header = std::iter::once("Test").chain(self.stacks().map(Stack::name)).map(str::to_owned).collect();
        Table { title: title.to_owned(), header, rows, words: 1 }
    }

    fn ratio_table(&self) -> Table {
        let ratio = |run: &Run| match run.stack {
            Stack::Kernel => Some("1".to_owned()),
            _ => run.to_kernel.map(|ratio| ratio.to_string()),
        };
        let rows = self.tests().map(|(test, streams)| self.row(test.title(streams), test, streams, ratio));
        self.table_by_stack("Ratio to the kernel in the same round: median (95% confidence interval)", rows.collect())
    }

    fn table(&self) -> Table {
        let mut rows = Vec::new();
        for (test, streams) in self.tests() {
            let label = format!("{}, {}", test.title(streams), test.unit());
            rows.push(self.row(label, test, streams, |run| Some(with_range(run.spread))));
            if test == Test::Rr {
                rows.push(self.row("Round trip, p99, us".to_owned(), test, streams, |run| run.p99.map(figure)));
            }
        }
        self.table_by_stack("Median (range)", rows)
    }

    fn cost_table(&self) -> Table {
        let cost = |run: &Run| run.cpu_s_per_gb.or(run.cpu_us_per_request).map(|cost| figure(cost.median));
        let row = |(test, streams): (Test, u32)| {
            let unit = if test.is_bulk() { "s per GB" } else { "us per request" };
            self.row(format!("{}, {unit}", test.title(streams)), test, streams, cost)
        };
        self.table_by_stack("CPU time (median; whole machine, including the client)", self.tests().map(row).collect())
    }

    fn source_table(&self) -> Table {
        let row = |(stack, bytes): (&String, &u64)| {
            let delivered = self.delivered_bytes.get(stack).copied().unwrap_or_default();
            let cpu = self.home_cpu_s_per_gb.get(stack).copied().unwrap_or_default();
            vec![stack.clone(), format_size(delivered), format_size(*bytes), figure(cpu)]
        };
        let header = ["Stack", "Delivered", "Traffic on the source's link", "CPU seconds per GB on the source"];
        Table {
            title: "Load on the source node after the migration (all bulk streams)".to_owned(),
            header: header.map(str::to_owned).into(),
            rows: self.home_bytes.iter().map(row).collect(),
            words: 1,
        }
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = vec![
            "Lab links are memory copies without a bandwidth limit, so relaying shows up mainly as CPU time."
                .to_owned(),
            "smoltcp has 4 MiB buffers, no congestion control and no segmentation offload. It serves a fixed HTTP \
             response in place of nginx."
                .to_owned(),
        ];
        let missing =
            self.unavailable.iter().map(|it| format!("Not available for {}: {}.", it.stack.name(), it.reason));
        notes.extend(missing.collect::<std::collections::BTreeSet<_>>());
        notes.extend(self.failed.iter().map(|failure| format!("Failed: {failure}.")));
        notes
    }
}
