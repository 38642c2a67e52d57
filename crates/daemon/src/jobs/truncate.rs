//! Command lines in brief, for directory records and listings: one can be longer than all the rest of a cluster's jobs.

use api::JobView;

/// Most bytes of a job's command line in its directory record and in a listing.
pub const COMMAND_BYTES: usize = 4096;
/// Most bytes of all command lines in a listing, which must fit into a frame.
const LISTING_BYTES: usize = 16 << 20;

/// A command cut to about this many bytes.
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

/// A listing whose commands are cut as its length demands.
pub fn listing(mut jobs: Vec<JobView>) -> Vec<JobView> {
    let bytes = COMMAND_BYTES.min(LISTING_BYTES / jobs.len().max(1));
    for job in &mut jobs {
        job.argv = command(&job.argv, bytes);
    }
    jobs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_commands_are_cut() {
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
