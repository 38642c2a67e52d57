//! Collects the examples of the help and the manual, and checks them with the real parser.

use std::fs;
use std::path::Path;

use clap::error::{ContextKind, ErrorKind};

/// The help text of a command, or a page.
pub struct Text {
    /// The command, or the path of the page.
    pub source: String,
    /// The blocks of shell lines that use migd, without prompts and output.
    pub blocks: Vec<Vec<String>>,
    /// The commands that the prose mentions. They may be incomplete.
    mentions: Vec<String>,
}

/// All help texts and pages.
pub fn texts() -> Vec<Text> {
    let mut texts = Vec::new();
    add_help(&migd::cli::definition(), "migd", &mut texts);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    for path in ["README.md", "CONTRIBUTING.md", "docs"] {
        add_pages(root, path, &mut texts);
    }
    texts
}

fn add_help(command: &clap::Command, path: &str, texts: &mut Vec<Text>) {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let examples = help.split("\n\n").filter(|paragraph| paragraph.starts_with("Example"));
    let blocks = examples.map(|block| shell_lines(block.lines().skip(1).map(str::trim_start))).collect();
    let options = command.get_arguments().filter_map(clap::Arg::get_help).map(ToString::to_string);
    let mentions = options.chain([help.clone()]).flat_map(|text| mentions(&text)).collect();
    texts.push(Text { source: format!("help of {path}"), blocks, mentions });
    for subcommand in command.get_subcommands() {
        add_help(subcommand, &format!("{path} {}", subcommand.get_name()), texts);
    }
}

fn add_pages(root: &Path, path: &str, texts: &mut Vec<Text>) {
    if let Ok(entries) = fs::read_dir(root.join(path)) {
        let mut names: Vec<_> = entries.map(|entry| entry.expect("an entry").file_name()).collect();
        names.sort();
        names.iter().for_each(|name| add_pages(root, &format!("{path}/{}", name.display()), texts));
    // That page is generated from the help.
    } else if path.ends_with(".md") && path != "docs/reference/commands.md" {
        let page = fs::read_to_string(root.join(path)).expect("a page");
        let parts: Vec<_> = page.split("```").collect();
        let blocks = parts.iter().skip(1).step_by(2).map(|block| shell_lines(block.lines().skip(1)));
        let blocks = blocks.filter(|lines| lines.iter().any(|line| !commands(line).is_empty())).collect();
        let mentions = parts.iter().step_by(2).flat_map(|prose| mentions(prose)).collect();
        texts.push(Text { source: path.to_owned(), blocks, mentions });
    }
}

fn mentions(prose: &str) -> Vec<String> {
    let spans = prose.split('`').skip(1).step_by(2).filter(|span| span.contains("migd "));
    spans.map(|span| span.replace("\\|", "|").replace('\n', " ")).collect()
}

/// Joins continued lines. If any line has a prompt such as `$ ` or `a# `, the others are output.
fn shell_lines<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let text = lines.collect::<Vec<_>>().join("\n").replace("\\\n", " ");
    let after_prompt = |line: &str| {
        let (prompt, command) = line.trim_start().split_once(' ')?;
        matches!(prompt.as_bytes(), b"$" | [b'a'..=b'z', b'#' | b'$']).then(|| command.to_owned())
    };
    match Vec::from_iter(text.lines().filter_map(after_prompt)) {
        prompted if prompted.is_empty() => {
            text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
        }
        prompted => prompted,
    }
}

/// The migd commands in a shell line, including those in substitutions.
fn commands(line: &str) -> Vec<Vec<String>> {
    if let Some(start) = ["$(migd ", "<(migd "].iter().find_map(|opening| line.find(opening))
        && let Some((inner, rest)) = line[start + 2..].split_once(')')
    {
        return [commands(inner), commands(&format!("{}SUBSTITUTED{rest}", &line[..start]))].concat();
    }
    let Some(words) = shlex::split(line) else {
        assert!(!line.starts_with("migd "), "unbalanced quotes: {line}");
        return Vec::new();
    };
    let simple = words.split(|word| ["|", "&&", "||", ";", "&", ">", "<", "2>&1"].contains(&word.as_str()));
    let is_prefix =
        |word: &&String| *word == "sudo" || word.split_once('=').is_some_and(|(name, _)| is_placeholder(name));
    let simple = simple.map(|words| words.iter().skip_while(is_prefix).cloned().collect::<Vec<_>>());
    simple.filter(|words| words.first().is_some_and(|program| program == "migd")).collect()
}

/// Whether a word stands for something that the reader fills in.
fn is_placeholder(word: &str) -> bool {
    word.ends_with("...")
        || (word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_uppercase() || b"_:".contains(&byte)))
}

fn check(words: &[String], may_be_incomplete: bool) -> Result<(), String> {
    // These are dispatched before the parser runs.
    if may_be_incomplete
        && matches!(words, [_, command] if ["init", "gateway", "relay", "guard", "watcher"].contains(&command.as_str()))
    {
        return Ok(());
    }
    let Err(error) = migd::cli::parse(words.iter().map(Into::into).collect()) else { return Ok(()) };
    let names_placeholder = |kind| error.get(kind).is_some_and(|word| is_placeholder(&word.to_string()));
    let is_fine = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::ValueValidation => names_placeholder(ContextKind::InvalidValue),
        ErrorKind::InvalidValue => {
            names_placeholder(ContextKind::InvalidValue)
                || (may_be_incomplete
                    && error.get(ContextKind::InvalidValue).is_some_and(|it| it.to_string().is_empty()))
        }
        ErrorKind::InvalidSubcommand => may_be_incomplete && names_placeholder(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg).is_some_and(|word| word.to_string() == "..."),
        // The configuration file supplies the daemon's required options.
        ErrorKind::MissingRequiredArgument => may_be_incomplete || words.iter().any(|word| word == "--config"),
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => may_be_incomplete,
        _ => false,
    };
    if is_fine { Ok(()) } else { Err(error.to_string().lines().next().unwrap_or_default().to_owned()) }
}

#[test]
fn every_example_parses() {
    let (mut count, mut failures) = (0, Vec::new());
    for Text { source, blocks, mentions } in texts() {
        let lines = blocks.iter().flatten().map(|line| (line, false)).chain(mentions.iter().map(|line| (line, true)));
        for (line, may_be_incomplete) in lines {
            for words in commands(line) {
                count += 1;
                failures
                    .extend(check(&words, may_be_incomplete).err().map(|error| format!("{source}: {line}: {error}")));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(count > 300, "only {count} examples were found");
}

#[test]
fn wrong_examples_are_found() {
    for line in ["migd move web", "sudo migd ps --nope | cat", "true && migd mvoe", "migd kill $(migd ps -f x)"] {
        assert!(commands(line).iter().any(|words| check(words, false).is_err()), "{line}");
    }
}
