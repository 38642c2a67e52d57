//! Helpers for what the commands print.

/// A user's text without control characters, which a terminal would interpret.
pub fn harmless(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Prints what a listing lacks.
pub fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("migd: warning: {warning}");
    }
}

/// A number of bytes, for people.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KB", "MB", "GB", "TB"];
    // Exact enough to be shown with one decimal.
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 999.95 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}
