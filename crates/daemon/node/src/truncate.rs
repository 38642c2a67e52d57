//! Truncates command lines for store records and listings. A single one can be larger than all other job records
//! together.

use api::JobView;

/// Maximum size of a job's command line in its store record and in a listing, in bytes.
pub const COMMAND_BYTES: usize = 4096;
/// Maximum total size of the command lines in a listing, which must fit into one frame.
const LISTING_BYTES: usize = 16 << 20;

/// Truncates a command line to about `bytes` bytes.
pub fn command(argv: &[String], bytes: usize) -> Vec<String> {
    let mut room = bytes;
    let mut brief = Vec::new();
    for argument in argv {
        if argument.len() >= room {
            let end = (0..=room).rev().find(|end| argument.is_char_boundary(*end)).unwrap_or(0);
            brief.push(format!("{}…", &argument[..end]));
            break;
        }
        // One byte more for each argument, which bounds the number of empty ones.
        room -= argument.len() + 1;
        brief.push(argument.clone());
    }
    brief
}

/// Truncates the command lines of a listing so that it fits into one frame.
pub(crate) fn listing(mut jobs: Vec<JobView>) -> Vec<JobView> {
    let bytes = COMMAND_BYTES.min(LISTING_BYTES / jobs.len().max(1));
    for job in &mut jobs {
        job.argv = command(&job.argv, bytes);
    }
    jobs
}

/// Limits the length of a text that may come from a job or another node.
pub fn shorten(text: &mut String) {
    if text.len() > TEXT_BYTES {
        *text = format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES - '…'.len_utf8())]);
    }
}

/// Maximum length of a text in a record or an event.
pub const TEXT_BYTES: usize = 500;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_commands_are_truncated() {
        let argv = |argument: &str, times| vec![argument.to_owned(); times];
        let brief = |argv: &[String]| command(argv, COMMAND_BYTES);
        assert_eq!(brief(&argv("-x", 3)), argv("-x", 3));
        for long in [argv("é", 1 << 20), argv(&"é".repeat(1 << 20), 3), argv("", 1 << 20), argv(&"x".repeat(4095), 2)]
        {
            let brief = brief(&long);
            assert!(brief.len() <= COMMAND_BYTES + 1 && brief.concat().len() <= COMMAND_BYTES + 3, "{}", brief.len());
            assert!(brief.last().is_some_and(|last| last.ends_with('…')));
        }
    }
}
