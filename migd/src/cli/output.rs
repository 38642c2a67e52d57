//! Output helpers shared by the commands.

/// Replaces control characters in untrusted text, which a terminal would interpret.
pub fn sanitize(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Prints the warnings that come with an incomplete listing.
pub fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("migd: warning: {warning}");
    }
}

/// Formats a byte count in decimal units.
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
