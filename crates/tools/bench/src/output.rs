//! Prints results as a table, JSON or CSV, and optionally writes a report with charts.

use std::path::PathBuf;

use serde::Serialize;

use crate::machine::Machine;
use crate::report::{self, Section};

/// How results are printed and saved.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Output {
    /// Print as JSON
    #[arg(long, conflicts_with = "csv")]
    json: bool,
    /// Print as CSV
    #[arg(long)]
    csv: bool,
    /// Also write report.html and its charts (SVG and PNG) to this directory
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

/// The results of a benchmark.
pub(crate) trait Results: Serialize {
    /// A table for a terminal.
    fn text(&self) -> String;
    /// Comma-separated values, with a header line.
    fn csv(&self) -> String;
    /// The sections of a report.
    fn sections(&self) -> Vec<Section>;
    /// The machine on which the results were measured.
    fn machine(&self) -> &Machine;
}

impl Output {
    /// Prints the results, and writes the report if one was requested.
    pub(crate) fn emit(&self, results: &impl Results) -> anyhow::Result<()> {
        use std::io::Write;
        if let Some(directory) = &self.report {
            report::write(directory, "migd benchmark results", &results.machine().line(), &results.sections())?;
            eprintln!("wrote {}", directory.join("report.html").display());
        }
        let text = if self.json {
            host::json::to_string_pretty(results)? + "\n"
        } else if self.csv {
            results.csv()
        } else {
            results.text()
        };
        // Ignore write errors, such as a closed pipe.
        let _ = std::io::stdout().write_all(text.as_bytes());
        Ok(())
    }
}

/// Formats a CSV line, quoting fields as in RFC 4180.
pub(crate) fn csv_line(fields: &[String]) -> String {
    let quoted = |field: &String| {
        if field.contains([',', '"', '\n']) { format!("\"{}\"", field.replace('"', "\"\"")) } else { field.clone() }
    };
    fields.iter().map(quoted).collect::<Vec<_>>().join(",") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_with_commas_are_quoted() {
        assert_eq!(csv_line(&["a".into(), "b,\"c\"".into()]), "a,\"b,\"\"c\"\"\"\n");
    }
}
