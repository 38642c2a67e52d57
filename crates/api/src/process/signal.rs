//! Signals by name.

use nix::sys::signal::Signal;

/// Parses a signal number, or a signal name with or without `SIG`.
///
/// # Errors
/// If there is no such signal.
pub fn parse_signal(text: &str) -> Result<i32, String> {
    const LAST: i32 = 64;
    if let Ok(number) = text.parse::<i32>() {
        return if (0..=LAST).contains(&number) { Ok(number) } else { Err(format!("unknown signal {number}")) };
    }
    let name = text.to_ascii_uppercase();
    let name = if name.starts_with("SIG") { name } else { format!("SIG{name}") };
    // Images that run systemd are stopped with SIGRTMIN+3.
    if let Some(offset) = name.strip_prefix("SIGRTMIN+").and_then(|offset| offset.parse::<u8>().ok()) {
        return parse_signal(&(nix::libc::SIGRTMIN() + i32::from(offset)).to_string());
    }
    name.parse::<Signal>().map(|signal| signal as i32).map_err(|_| format!("unknown signal {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        for text in ["KILL", "SIGKILL", "sigkill", "9"] {
            assert_eq!(parse_signal(text), Ok(9));
        }
        assert_eq!(parse_signal("SIGRTMIN+3"), Ok(37));
        assert!(parse_signal("65").is_err());
        assert!(parse_signal("NOPE").is_err());
    }
}
