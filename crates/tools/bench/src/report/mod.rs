//! Benchmark reports as HTML and Markdown, with their charts.

mod html;
mod markdown;

use std::path::Path;

use anyhow::Context;

use crate::chart::{Chart, PngConverter};
pub(crate) use html::page;

/// A part of a report.
#[derive(Debug, Clone, Default)]
pub(crate) struct Section {
    pub(crate) title: String,
    /// The method, in a few sentences.
    pub(crate) intro: String,
    /// The most important chart comes first.
    pub(crate) charts: Vec<Chart>,
    pub(crate) tables: Vec<Table>,
    /// Remarks on the results.
    pub(crate) notes: Vec<String>,
}

/// A table with text columns on the left and numeric columns on the right.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    pub(crate) title: String,
    pub(crate) header: Vec<String>,
    pub(crate) rows: Vec<Vec<String>>,
    /// Number of text columns.
    pub(crate) words: usize,
}

impl Table {
    /// The table with aligned columns, for a terminal.
    pub(crate) fn text(&self) -> String {
        let lines = || [&self.header].into_iter().chain(&self.rows);
        let cell = |(index, text): (usize, &String)| {
            let width = lines().map(|line| line[index].len()).max().unwrap_or(0);
            let text = text.trim_matches('`');
            if index < self.words { format!("{text:<width$}") } else { format!("{text:>width$}") }
        };
        lines().map(|line| Vec::from_iter(line.iter().enumerate().map(cell)).join("  ") + "\n").collect()
    }
}

/// Writes `report.html` and every chart as SVG and PNG into a directory.
pub(crate) fn write(directory: &Path, title: &str, machine: &str, sections: &[Section]) -> anyhow::Result<()> {
    pictures(directory, sections)?;
    save(&directory.join("report.html"), page(title, machine, sections).as_bytes())
}

/// Writes a Markdown page, and all charts into the directory `pictures_in` beside it.
pub(crate) fn write_markdown(
    page: &Path,
    pictures_in: &str,
    title: &str,
    head: &str,
    sections: &[Section],
) -> anyhow::Result<()> {
    let directory = page.parent().context("the page has no directory")?;
    pictures(&directory.join(pictures_in), sections)?;
    save(page, markdown::page(title, head, pictures_in, sections).as_bytes())
}

/// Writes results as JSON, and their sections as Markdown into a file of the same name with the extension `md`.
pub(crate) fn save_results(path: &Path, results: &impl serde::Serialize, sections: &[Section]) -> anyhow::Result<()> {
    save(&path.with_extension("md"), markdown::sections("pictures", sections).as_bytes())?;
    save(path, (host::json::to_string_pretty(results)? + "\n").as_bytes())
}

fn pictures(directory: &Path, sections: &[Section]) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| format!("can't create {}", directory.display()))?;
    let converter = PngConverter::new();
    if let Err(error) = &converter {
        eprintln!("migd: writing the charts as SVG only: {error:#}");
    }
    for chart in sections.iter().flat_map(|section| &section.charts) {
        save(&directory.join(format!("{}.svg", chart.name)), chart.svg.as_bytes())?;
        if let Ok(converter) = &converter {
            save(&directory.join(format!("{}.png", chart.name)), &converter.png(&chart.svg)?)?;
        }
    }
    Ok(())
}

/// Writes a file.
pub(crate) fn save(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    std::fs::write(path, bytes).with_context(|| format!("can't write {}", path.display()))
}
