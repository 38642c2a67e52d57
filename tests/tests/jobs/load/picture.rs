//! `make top-picture`: draws docs/top.svg from the screen of `migd top` in a lab under load.

use std::fmt::Write;

use lab::Resources;
use tests::Setup;
use tests::terminal::Terminal;
use vt100::{Color, Screen};

use super::{MB, WRITER};

const SIZE: (u16, u16) = (18, 110);
/// The size of a character, in pixels.
const CELL: (f64, f64) = (8.4, 18.0);
const MARGIN: f64 = 12.0;
const BACKGROUND: &str = "#1d1f21";
const FOREGROUND: &str = "#d8dad9";
const PALETTE: [&str; 8] = [BACKGROUND, "#e06c75", "#98c379", "#e5c07b", "#61afef", "#c678dd", "#56b6c2", "#abb2bf"];

#[test]
#[ignore = "generator: make top-picture"]
fn generate_picture() {
    let fixture = Setup::default().resources(Resources::new(Some(1), Some(1024 * MB))).up();
    let redis = fixture.serve_redis();
    let _ = fixture.run("A", "web", &["python3", "-m", "http.server", "80"]);
    let _ = fixture.run("A", "sessions", &["memcached", "-u", "nobody"]);
    let script = fixture.path("index.py");
    std::fs::write(&script, WRITER).expect("the directory is writable");
    let _ = fixture.run("A", "indexer", &["sh", "-c", &format!("exec python3 - < {script}")]);
    fixture.move_job("indexer", "A", "B");
    fixture.move_job("sessions", "A", "B");
    let host = redis.ip().to_string();
    let _load = fixture.start_in_client(&[
        "redis-benchmark",
        "-h",
        &host,
        "-q",
        "-l",
        "-t",
        "set",
        "-r",
        "200000",
        "-d",
        "200",
    ]);
    let mut top = Terminal::with_size(&fixture, "A", &["top"], SIZE);
    std::thread::sleep(std::time::Duration::from_secs(8));
    let picture = svg(top.wait_for_screen(|screen| screen.contains("q quit")));
    std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/top.svg"), picture).expect("docs is writable");
}

fn svg(screen: &Screen) -> String {
    let (rows, columns) = (screen.size().0.get(), screen.size().1.get());
    let x = |column: u16| MARGIN + f64::from(column) * CELL.0;
    let y = |row: u16| MARGIN + f64::from(row) * CELL.1;
    let (width, height) = (x(columns) + MARGIN, y(rows) + MARGIN);
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width:.0}' height='{height:.0}' font-size='14' \
         font-family='DejaVu Sans Mono, Menlo, Consolas, monospace'>\n\
         <rect width='100%' height='100%' rx='6' fill='{BACKGROUND}'/>\n"
    );
    for row in 0..rows {
        let cells: Vec<_> = (0..columns).filter_map(|column| Some((column, screen.cell(row, column)?))).collect();
        for run in cells.chunk_by(|(_, a), (_, b)| colors(a).1 == colors(b).1) {
            let (left, width, fill) = (x(run[0].0), run.len() as f64 * CELL.0, colors(run[0].1).1);
            if fill != BACKGROUND {
                let _ = writeln!(
                    svg,
                    "<rect x='{left:.1}' y='{}' width='{width:.1}' height='{}' fill='{fill}'/>",
                    y(row),
                    CELL.1
                );
            }
        }
        // Each word is placed on its own, because the viewer's font may have another width.
        let look = |cell: &vt100::Cell| (colors(cell).0, cell.bold(), cell.dim(), cell.contents().trim().is_empty());
        for word in cells.chunk_by(|(_, a), (_, b)| look(a) == look(b)) {
            let (fill, is_bold, is_dim, false) = look(word[0].1) else { continue };
            let text: String = word.iter().map(|(_, cell)| cell.contents()).collect();
            let _ = writeln!(
                svg,
                "<text x='{:.1}' y='{}' textLength='{:.1}' fill='{fill}'{}{}>{}</text>",
                x(word[0].0),
                y(row) + 14.0,
                word.len() as f64 * CELL.0,
                if is_bold { " font-weight='bold'" } else { "" },
                if is_dim { " opacity='.55'" } else { "" },
                text.replace('&', "&amp;").replace('<', "&lt;"),
            );
        }
    }
    svg + "</svg>\n"
}

/// The foreground and the background of a cell.
fn colors(cell: &vt100::Cell) -> (&'static str, &'static str) {
    let color = |color, default| if let Color::Idx(index) = color { PALETTE[usize::from(index % 8)] } else { default };
    let (foreground, background) = (color(cell.fgcolor(), FOREGROUND), color(cell.bgcolor(), BACKGROUND));
    if cell.inverse() { (background, foreground) } else { (foreground, background) }
}
