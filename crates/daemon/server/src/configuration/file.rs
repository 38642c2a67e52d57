//! Reads a configuration file: TOML whose keys are the long options of `migd daemon`.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, anyhow};
use clap::{CommandFactory, Parser};
use toml::de::{DeTable, DeValue};

/// The values of one option, in command-line form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The option without its dashes.
    pub key: String,
    /// Empty for an empty list and for a flag that is off. A flag that is on has the value `true`.
    pub values: Vec<String>,
    /// The line of the key in its file; 0 for a detected setting.
    pub line: usize,
}

/// The largest file.
const FILE_MAX_MIB: u32 = 1;
/// The longest name of a network interface (`IFNAMSIZ` in netdevice(7)).
const INTERFACE_MAX: usize = 15;
/// The longest path of a Unix socket (`sun_path` in unix(7)).
const SOCKET_PATH_MAX: usize = 107;

/// Options that are valid only on the command line.
const NOT_HERE: [&str; 3] = ["config", "help", "version"];

/// Validates values with the command line's parser.
#[derive(Debug, Parser)]
struct CommandLine {
    #[command(flatten)]
    args: crate::Args,
}

/// Reads the file.
///
/// # Errors
/// If the file is unreadable or invalid. The error names the line number and the key.
pub fn read(path: &Path) -> anyhow::Result<Vec<Setting>> {
    let text = host::text_file::read(path, FILE_MAX_MIB).context("invalid configuration")?;
    parse(&text).map_err(|ParseError { line, what }| anyhow!("{}:{line}: {what}", path.display()))
}

/// `FILE:LINE: KEY`, if the file gives this key a value.
pub fn position(path: &Path, settings: &[Setting], key: &str) -> Option<String> {
    let setting = settings.iter().find(|setting| setting.key == key && !setting.values.is_empty())?;
    Some(format!("{}:{}: {key}", path.display(), setting.line))
}

/// An error in the file, with its line number.
#[derive(Debug, PartialEq, Eq)]
struct ParseError {
    line: usize,
    what: String,
}

fn parse(text: &str) -> Result<Vec<Setting>, ParseError> {
    let line = |span: Range<usize>| text.get(..span.start).unwrap_or_default().matches('\n').count() + 1;
    let wrong = |span: Option<Range<usize>>, what: String| ParseError { line: span.map_or(1, line), what };
    let table = DeTable::parse(text).map_err(|error| wrong(error.span(), error.message().to_owned()))?;
    let mut settings = Vec::new();
    for (key, value) in table.get_ref() {
        let name = key.get_ref().as_ref();
        let Some(kind) = Kind::of(name) else {
            let nearest = nearest(name).map_or_else(String::new, |known| format!("; did you mean {known:?}?"));
            return Err(wrong(Some(key.span()), format!("there is no option {name:?}{nearest}")));
        };
        let values = kind.values(value.get_ref()).and_then(|values| {
            values.iter().try_for_each(|value| check(name, value))?;
            Ok(values)
        });
        let values = values.map_err(|what| wrong(Some(value.span()), format!("{name}: {what}")))?;
        let current = spellings(name).swap_remove(0);
        if settings.iter().any(|setting: &Setting| setting.key == current) {
            return Err(wrong(Some(key.span()), format!("{current} is set twice, under its old and its new name")));
        }
        settings.push(Setting { key: current, values, line: line(key.span()) });
    }
    Ok(settings)
}

/// The names of the option `key`: its current name, then its hidden aliases. Only `key` if there is no such option.
pub fn spellings(key: &str) -> Vec<String> {
    find_option(key).map_or_else(|| vec![key.to_owned()], |option| names(&option).map(str::to_owned).collect())
}

/// Whether the option `key` takes no value on the command line.
pub fn is_switch(key: &str) -> bool {
    Kind::of(key) == Some(Kind::Switch)
}

fn find_option(key: &str) -> Option<clap::Arg> {
    CommandLine::command().get_arguments().find(|option| names(option).any(|name| name == key)).cloned()
}

fn names(option: &clap::Arg) -> impl Iterator<Item = &str> {
    option.get_long().into_iter().chain(option.get_all_aliases().unwrap_or_default())
}

/// The type of TOML value that an option takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Switch,
    Single,
    List,
}

impl Kind {
    /// `None` if the daemon has no such option.
    fn of(key: &str) -> Option<Kind> {
        let option = find_option(key)?;
        if NOT_HERE.contains(&key) {
            return None;
        }
        Some(match option.get_action() {
            clap::ArgAction::SetTrue => Kind::Switch,
            clap::ArgAction::Append => Kind::List,
            _ => Kind::Single,
        })
    }

    fn values(self, value: &DeValue<'_>) -> Result<Vec<String>, String> {
        let single = |value: &DeValue<'_>| match value {
            DeValue::String(text) => Some(text.to_string()),
            DeValue::Integer(number) => Some(number.as_str().to_owned()),
            _ => None,
        };
        match (self, value) {
            (Kind::Switch, DeValue::Boolean(on)) => Ok(on.then(|| "true".to_owned()).into_iter().collect()),
            (Kind::Switch, _) => Err("expected true or false".into()),
            (Kind::List, DeValue::Array(values)) => values
                .iter()
                .map(|value| single(value.get_ref()).ok_or_else(|| "expected a list of quoted strings".into()))
                .collect(),
            (Kind::Single | Kind::List, value) => {
                single(value).map(|value| vec![value]).ok_or_else(|| "expected a quoted string".into())
            }
        }
    }
}

/// Validates one value by parsing a command line with placeholders for the required options.
fn check(key: &str, value: &str) -> Result<(), String> {
    check_name_or_path(key, value)?;
    let mut line = vec!["migd".to_owned()];
    match key {
        _ if is_switch(key) => return Ok(()),
        "join" => {}
        _ => line.push("--create".into()),
    }
    if key != "listen" {
        line.push("--listen=192.0.2.1".into());
    }
    line.push(format!("--{key}={value}"));
    let Err(error) = CommandLine::try_parse_from(line) else { return Ok(()) };
    // Report only the cause: the rest of clap's message refers to the synthetic command line.
    Err(std::error::Error::source(&error)
        .map_or_else(|| format!("{value:?} is not a valid value"), ToString::to_string))
}

/// Validates the values that the command line's parser accepts as any text.
fn check_name_or_path(key: &str, value: &str) -> Result<(), String> {
    let is_interface = |name: &str| {
        (1..=INTERFACE_MAX).contains(&name.len()) && !name.contains(|c: char| c.is_whitespace() || "/:".contains(c))
    };
    match key {
        _ if value.contains('\0') => Err("the value contains a NUL character".into()),
        "name" => cluster_addr::cluster::check_name(value).map_err(|error| error.to_string()),
        "uplink" if !value.split(',').all(is_interface) => {
            Err(format!("{value:?} is not an interface name; `ip link` lists the interfaces"))
        }
        "control" if value.len() > SOCKET_PATH_MAX => {
            Err(format!("a socket's path can have at most {SOCKET_PATH_MAX} bytes"))
        }
        "control" if Path::new(value).is_dir() => Err(format!("{value} is a directory; name a socket in it")),
        "state" if Path::new(value).ancestors().any(Path::is_file) => Err(format!("{value} is not a directory")),
        _ => Ok(()),
    }
}

/// The option that was probably meant.
fn nearest(key: &str) -> Option<String> {
    let command = CommandLine::command();
    let known =
        command.get_arguments().filter_map(|option| option.get_long()).filter(|known| Kind::of(known).is_some());
    let (distance, known) = known.map(|known| (distance(key, known), known)).min()?;
    (distance <= known.len().max(3) / 2).then(|| known.to_owned())
}

/// The Levenshtein distance between two words.
fn distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (at, letter) in one.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], at + 1);
        for column in 0..other.len() {
            let replaced = diagonal + usize::from(letter != other[column]);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[other.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Vec<(String, String)> {
        let found = parse(text).unwrap();
        found.into_iter().map(|setting| (setting.key, setting.values.join(" "))).collect()
    }

    fn wrong(text: &str) -> (usize, String) {
        let ParseError { line, what } = parse(text).unwrap_err();
        (line, what)
    }

    #[test]
    fn keys_are_the_options_of_the_daemon() {
        let text = "# a comment\nname = \"a\"\nuplink = [\"eth0\", \"eth1\"]\nhop = \"fd99::1\"\ncreate = true\nmemory-max = \"2G\"";
        let expected =
            [("create", "true"), ("next-hop", "fd99::1"), ("memory-max", "2G"), ("name", "a"), ("uplink", "eth0 eth1")];
        let expected = expected.map(|(key, values)| (key.to_owned(), values.to_owned()));
        assert_eq!(settings(text), expected);
        assert_eq!(
            settings("create = false\nuplink = []"),
            [("create", ""), ("uplink", "")].map(|(k, v)| (k.into(), v.into()))
        );
        assert_eq!(settings(""), []);
    }

    #[test]
    fn the_packages_file_explains_every_option() {
        let text = include_str!("../../../../../packaging/migd.toml");
        assert_eq!(settings(text), [], "all are comments");
        let on = |line: &str| match line.strip_prefix('#') {
            Some(setting) if !setting.starts_with(' ') => setting.to_owned(),
            _ => line.to_owned(),
        };
        let explained = settings(&text.lines().map(on).collect::<Vec<_>>().join("\n"));
        let command = CommandLine::command();
        let mut options: Vec<_> = command.get_arguments().filter_map(|option| option.get_long()).collect();
        options.retain(|option| Kind::of(option).is_some());
        options.sort_unstable();
        assert_eq!(explained.iter().map(|(key, _)| key).collect::<Vec<_>>(), options);
    }

    #[test]
    fn errors_name_line_and_key() {
        let (line, what) = wrong("name = \"a\"\r\n\r\nuplnk = \"eth0\"\r\n");
        assert_eq!((line, what.as_str()), (3, "there is no option \"uplnk\"; did you mean \"uplink\"?"));
        assert_eq!(wrong("memory_max = 5").1, "there is no option \"memory_max\"; did you mean \"memory-max\"?");
        assert_eq!(wrong("zzzzzzzzzz = 5").1, "there is no option \"zzzzzzzzzz\"");
        assert!(wrong("config = \"x\"").1.starts_with("there is no option"));
        assert_eq!(wrong("\nlisten = \"here\""), (2, "listen: \"here\" is not IP:PORT".into()));
        assert_eq!(wrong("join = \"0.0.0.0\"").1, "join: use an address at which the other nodes reach this node");
        assert!(wrong("prefix = [\"10.0.0.0/8\", \"x\"]").1.starts_with("prefix: "));
        assert_eq!(wrong("create = \"yes\"").1, "create: expected true or false");
        assert_eq!(wrong("log = true").1, "log: expected a quoted string");
        assert_eq!(wrong("name = \"a\"\nlisten = 1.2.3.4").0, 2, "no TOML");
    }
}
