//! Converts SVG to PNG with librsvg's `rsvg-convert`, so that migd need not link a font renderer.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::Context;

/// PNG pixels per SVG pixel, for high-density screens.
const SCALE: &str = "2";
const PROGRAM: &str = "rsvg-convert";

/// Renders charts with the system's fonts.
pub(crate) struct PngConverter(());

impl PngConverter {
    /// Checks that the program is installed.
    ///
    /// # Errors
    /// When it is not installed.
    pub(crate) fn new() -> anyhow::Result<PngConverter> {
        let version = Command::new(PROGRAM).arg("--version").stdout(Stdio::null()).status();
        version.with_context(|| {
            format!("{PROGRAM} is not installed; install it (Debian: apt-get install librsvg2-bin)")
        })?;
        Ok(PngConverter(()))
    }

    /// Converts one chart.
    pub(crate) fn png(&self, svg: &str) -> anyhow::Result<Vec<u8>> {
        let mut command = Command::new(PROGRAM);
        command.args(["--format=png", "--zoom", SCALE]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("can't start {PROGRAM}"))?;
        let mut input = child.stdin.take().context("standard input is not a pipe")?;
        // rsvg-convert reads all input before it writes, so this can't deadlock.
        let written = input.write_all(svg.as_bytes());
        drop(input);
        let output = child.wait_with_output()?;
        anyhow::ensure!(output.status.success(), "{PROGRAM} failed on a chart: {}", output.status);
        written?;
        Ok(output.stdout)
    }
}
