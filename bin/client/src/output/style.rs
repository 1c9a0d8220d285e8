//! Decides whether to colour the output. By default only a terminal gets colour; environment variables override that.

use std::env;
use std::io::IsTerminal;

/// Whether the output is coloured, and whether it goes to a terminal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Style {
    has_colour: bool,
    is_terminal: bool,
}

impl Style {
    /// The style for files and pipes: no colour, and not a terminal.
    pub const PLAIN: Self = Self { has_colour: false, is_terminal: false };

    /// The style for this stream, given the environment variables.
    pub fn of(stream: &impl IsTerminal) -> Self {
        let is_set = |name: &str| env::var_os(name).is_some_and(|value| !value.is_empty());
        let settings = ColourSettings {
            no_colour: is_set("NO_COLOR"),
            forced: env::var_os("CLICOLOR_FORCE").is_some_and(|value| !value.is_empty() && value != "0"),
            dumb: env::var_os("TERM").is_some_and(|value| value == "dumb"),
        };
        Self::decided(stream.is_terminal(), settings)
    }

    fn decided(is_terminal: bool, settings: ColourSettings) -> Self {
        let has_colour = !settings.no_colour && (settings.forced || (is_terminal && !settings.dumb));
        Self { has_colour, is_terminal }
    }

    /// Whether the output goes to a terminal.
    pub fn is_terminal(self) -> bool {
        self.is_terminal
    }

    /// Whether text is coloured.
    pub fn has_colour(self) -> bool {
        self.has_colour
    }

    /// Green, for a healthy state.
    pub fn good(self, text: &str) -> String {
        self.wrapped("32", text)
    }

    /// Yellow, for a state that may need attention.
    pub fn doubtful(self, text: &str) -> String {
        self.wrapped("33", text)
    }

    /// Bold red, for an error.
    pub fn bad(self, text: &str) -> String {
        self.wrapped("1;31", text)
    }

    /// Bold, for headings and names.
    pub fn strong(self, text: &str) -> String {
        self.wrapped("1", text)
    }

    fn wrapped(self, code: &str, text: &str) -> String {
        if self.has_colour { format!("\u{1b}[{code}m{text}\u{1b}[0m") } else { text.to_owned() }
    }
}

/// The environment's colour settings: <https://no-color.org>, <https://bixense.com/clicolors>.
#[derive(Clone, Copy, Default)]
struct ColourSettings {
    no_colour: bool,
    forced: bool,
    dumb: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colour_depends_on_terminal_and_environment() {
        let none = ColourSettings::default();
        let has = |is_terminal, settings| Style::decided(is_terminal, settings).good("x") != "x";
        assert!(has(true, none));
        assert!(!has(false, none));
        assert!(has(false, ColourSettings { forced: true, ..none }));
        assert!(!has(true, ColourSettings { dumb: true, ..none }));
        assert!(!has(true, ColourSettings { no_colour: true, forced: true, ..none }));
    }
}
