//! The commands that errors, logs and reports suggest to an operator.
//!
//! Names and ids come from configuration and from rows. They are quoted here, so that a pasted
//! command receives them literally.

use std::fmt::{self, Display};

use super::log::Escaped;

/// A `toa-outbox` command line for a POSIX shell. Words appear in the order they are added.
#[derive(Clone)]
pub struct CliCommand {
    words: Vec<String>,
    /// The positional arguments that must follow `--`, so that they are not parsed as options.
    trailing: Vec<String>,
}

impl CliCommand {
    /// Starts with a subcommand, such as `sinks resume`, and any constant options.
    pub fn new(subcommand: &'static str) -> Self {
        Self {
            words: vec![format!("toa-outbox {subcommand}")],
            trailing: Vec::new(),
        }
    }

    /// Returns `toa-outbox init OUTBOX`, the remedy for most defects of a schema.
    pub fn init(outbox: &str) -> Self {
        Self::new("init").arg(outbox)
    }

    /// Adds a positional argument.
    pub fn arg(mut self, value: impl Display) -> Self {
        let value = value.to_string();
        if value.starts_with('-') || !self.trailing.is_empty() {
            self.trailing.push(quote(&value));
        } else {
            self.words.push(quote(&value));
        }
        self
    }

    /// Adds an option and its value.
    pub fn option(mut self, name: &'static str, value: impl Display) -> Self {
        self.words.push(cli_option(name, value));
        self
    }

    /// Makes the command apply to `tenant`, if there is one.
    pub fn tenant(self, tenant: Option<impl Display>) -> Self {
        match tenant {
            Some(tenant) => self.option("--tenant", tenant),
            None => self,
        }
    }

    /// Adds constant options, such as `--state skipped`.
    pub fn flags(mut self, flags: &'static str) -> Self {
        self.words.push(flags.to_owned());
        self
    }
}

impl Display for CliCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words.join(" "))?;
        if !self.trailing.is_empty() {
            write!(f, " -- {}", self.trailing.join(" "))?;
        }
        Ok(())
    }
}

/// Makes the commands that `text` has in backticks apply to `tenant`, except for those that always
/// concern all tenants.
pub fn select_tenant(text: &str, tenant: &str) -> String {
    const PROGRAM: &str = "`toa-outbox ";
    const FOR_ALL: [&str; 3] = ["run`", "sinks forget", "sinks narrow"];

    let mut parts = text.split(PROGRAM);
    let mut selected = parts.next().unwrap_or_default().to_owned();
    for command in parts {
        selected += PROGRAM;
        if !FOR_ALL.iter().any(|name| command.starts_with(name)) {
            selected += &cli_option("--tenant", tenant);
            selected.push(' ');
        }
        selected += command;
    }
    selected
}

/// Formats an option and its value, for advice that does not spell out a whole command.
pub fn cli_option(name: &'static str, value: impl Display) -> String {
    let value = value.to_string();
    // As a word of its own, such a value would be parsed as another option.
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{name}{separator}{}", quote(&value))
}

/// Returns `value` as one shell word. Control characters are shown as escapes.
fn quote(value: &str) -> String {
    let text = Escaped(value).to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:@/".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_is_selected_in_the_commands_that_take_one() {
        let text = "run `toa-outbox show -- -1`, `toa-outbox run` or `toa-outbox check`";
        assert_eq!(
            select_tenant(text, "a b"),
            "run `toa-outbox --tenant 'a b' show -- -1`, `toa-outbox run` or \
             `toa-outbox --tenant 'a b' check`"
        );
    }

    #[test]
    fn ordinary_names_are_not_quoted() {
        let command = CliCommand::new("sinks remove")
            .arg("billing-2")
            .option("--outbox", "tea.pots")
            .flags("--yes");

        assert_eq!(
            command.to_string(),
            "toa-outbox sinks remove billing-2 --outbox tea.pots --yes"
        );
    }

    #[test]
    fn shell_syntax_is_quoted() {
        for (value, word) in [
            ("0193-a", "0193-a"),
            ("", "''"),
            ("a b", "'a b'"),
            ("tea.*", "'tea.*'"),
            ("\"$HOME\"", "'\"$HOME\"'"),
            ("$(a)'\n", r"'$(a)'\''\n'"),
        ] {
            let command = CliCommand::new("replay").arg(value).option("--sink", value);
            let expected = format!("toa-outbox replay {word} --sink {word}");
            assert_eq!(command.to_string(), expected);
        }
    }

    #[test]
    fn leading_hyphen_is_not_parsed_as_an_option() {
        let command = CliCommand::new("sinks forget")
            .arg("-a")
            .arg("b")
            .option("--database", "-c d");

        assert_eq!(
            command.to_string(),
            "toa-outbox sinks forget --database='-c d' -- -a b"
        );
    }
}
