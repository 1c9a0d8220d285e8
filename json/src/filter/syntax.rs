//! The text form of filters: a recursive descent parser, and a printer whose output the parser accepts.
//!
//! ```text
//! filter    = all { "or" all }
//! all       = operand { "and" operand }
//! operand   = "not" operand | "(" filter ")" | "true" | "false" | condition
//! condition = "exists" ( path | "(" path ")" )
//!           | path ( "=" | "!=" | "<" | "<=" | ">" | ">=" ) constant
//!           | path [ "not" ] "in" "(" [ constant { "," constant } ] ")"
//!           | path [ "not" ] "contains" constant
//!           | path "starts_with" string
//! constant  = string | number | "true" | "false" | "null" | "time" string
//! ```
//!
//! `contains` and `time` are not reserved: they are keywords only where no field can stand.

use std::fmt;
use std::str::FromStr;

use super::{Comparison, Filter, Junction, Node, Predicate, Size, check_depth};
use crate::error::check_limit;
use crate::scanner::quote;
use crate::text::Cursor;
use crate::{Error, FILTER_TEXT_BYTES_MAX, Path};

/// An operator is listed before any operator that is its prefix, so that the longest one matches.
const COMPARISONS: [Comparison; 6] = [
    Comparison::NotEqual,
    Comparison::LessOrEqual,
    Comparison::GreaterOrEqual,
    Comparison::Equal,
    Comparison::Less,
    Comparison::Greater,
];

/// Operators of other languages, each paired with its equivalent in a filter.
const FOREIGN_COMPARISONS: [(&str, &str); 5] =
    [("==", "="), ("!==", "!="), ("<>", "!="), ("=>", ">="), ("=<", "<=")];
const FOREIGN_JUNCTIONS: [(&str, &str); 5] =
    [("&&", "and"), ("&", "and"), (",", "and"), ("||", "or"), ("|", "or")];

/// Keywords that can follow a field in other languages, each paired with advice for the error message.
const FOREIGN_KEYWORDS: [(&str, &str); 5] = [
    ("is", "write `field = null` for a null, or `not exists field` for a missing field"),
    ("like", "patterns are not supported; to match a prefix, write `field starts_with \"text\"`"),
    ("startswith", "write `starts_with`"),
    ("between", "write a range as `field >= 1 and field <= 9`"),
    ("exists", "write `exists` before the field"),
];

impl Filter {
    /// Parses the text form, such as `status = "open" and amount >= 100`, and checks the limits.
    ///
    /// Do not assemble the text from user input; build the filter from [`Field`](crate::Field)s instead.
    pub fn parse(text: &str) -> Result<Self, Error> {
        check_limit("a filter's text", text.len(), FILTER_TEXT_BYTES_MAX, "bytes")?;
        let mut parser = Parser { cursor: Cursor::new(text), size: Size::default() };
        let root = parser.filter(1)?;
        if !parser.cursor.is_at_end() {
            return Err(parser.expected_junction("`and`, `or` or the end of the filter"));
        }
        Self::validated(root)
    }
}

impl FromStr for Filter {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_node(&self.root, f)
    }
}

struct Parser<'a> {
    cursor: Cursor<'a>,
    size: Size,
}

impl Parser<'_> {
    /// Parses a filter. `depth` counts the enclosing parentheses and negations, to bound the recursion.
    fn filter(&mut self, depth: usize) -> Result<Node, Error> {
        self.list(Junction::Or, |parser| parser.list(Junction::And, |parser| parser.operand(depth)))
    }

    fn list(
        &mut self,
        junction: Junction,
        operand: impl Fn(&mut Self) -> Result<Node, Error>,
    ) -> Result<Node, Error> {
        let mut nodes = vec![operand(self)?];
        while self.cursor.take_keyword(keyword(junction)) {
            nodes.push(operand(self)?);
        }
        Ok(Node::join(junction, nodes))
    }

    fn operand(&mut self, depth: usize) -> Result<Node, Error> {
        let start = self.cursor;
        check_depth(depth).map_err(|error| start.locate(error))?;
        if self.cursor.take("(") {
            let node = self.filter(depth + 1)?;
            if !self.cursor.take(")") {
                return Err(self.expected_junction("`and`, `or` or `)`"));
            }
            return Ok(node);
        }
        if self.cursor.is_at("!") {
            return Err(self.cursor.error("write `not` instead of `!`"));
        }
        self.reject_keyword_as_field()?;
        if self.cursor.take_keyword("not") {
            return Ok(Node::Not(Box::new(self.operand(depth + 1)?)));
        }
        let node = self.condition()?;
        self.size.add_node(&node, 1).map_err(|error| start.locate(error))?;
        Ok(node)
    }

    fn reject_keyword_as_field(&self) -> Result<(), Error> {
        let mut after = self.cursor;
        if self.cursor.is_at_any_keyword()
            && after.path().is_ok()
            && COMPARISONS.iter().any(|comparison| after.is_at(symbol(*comparison)))
        {
            return Err(self.cursor.error("a field that is named like a keyword must be in double quotes"));
        }
        Ok(())
    }

    fn condition(&mut self) -> Result<Node, Error> {
        if self.cursor.take_keyword("true") {
            return Ok(Node::List(Junction::And, Vec::new()));
        }
        if self.cursor.take_keyword("false") {
            return Ok(Node::List(Junction::Or, Vec::new()));
        }
        if self.cursor.take_keyword("exists") {
            let parenthesized = self.cursor.take("(");
            let path = self.field()?;
            if parenthesized && !self.cursor.take(")") {
                return Err(self.cursor.expected("`)`"));
            }
            return Ok(Node::Condition(path, Predicate::Exists));
        }
        let path = self.field()?;
        if self.cursor.take_keyword("not") {
            if self.cursor.take_keyword("contains") {
                return Ok(Node::Not(Box::new(self.contains(path)?)));
            }
            if !self.cursor.take_keyword("in") {
                return Err(self.cursor.expected(
                    "`in` or `contains`; to negate another condition, write `not` before the field",
                ));
            }
            return Ok(Node::Not(Box::new(Node::Condition(path, self.constants()?))));
        }
        if self.cursor.take_keyword("contains") {
            return self.contains(path);
        }
        Ok(Node::Condition(path, self.predicate()?))
    }

    fn contains(&mut self, mut array: Path) -> Result<Node, Error> {
        array.push_elements_unchecked();
        Ok(Node::Condition(array, Predicate::Compare(Comparison::Equal, self.cursor.constant()?)))
    }

    fn field(&mut self) -> Result<Path, Error> {
        if self.cursor.is_at_any_keyword() {
            return Err(self.cursor.expected("a field name"));
        }
        self.cursor.path()
    }

    fn predicate(&mut self) -> Result<Predicate, Error> {
        if let Some(error) = self.foreign_symbol(&FOREIGN_COMPARISONS) {
            return Err(error);
        }
        if let Some(comparison) =
            COMPARISONS.into_iter().find(|comparison| self.cursor.take(symbol(*comparison)))
        {
            return Ok(Predicate::Compare(comparison, self.cursor.constant()?));
        }
        if self.cursor.take_keyword("in") {
            return self.constants();
        }
        if self.cursor.take_keyword("starts_with") {
            return Ok(Predicate::StartsWith(self.cursor.string_constant()?));
        }
        Err(match FOREIGN_KEYWORDS.iter().find(|(keyword, _)| self.cursor.is_at_keyword(keyword)) {
            Some((_, advice)) => self.cursor.error(*advice),
            None => self.cursor.expected("=, !=, <, <=, >, >=, `in`, `contains` or `starts_with`"),
        })
    }

    fn constants(&mut self) -> Result<Predicate, Error> {
        if !self.cursor.take("(") {
            return Err(self.cursor.expected("a list in parentheses, such as (1, 2)"));
        }
        let mut constants = Vec::new();
        // Check the limits while parsing too, so that a long list is rejected before it is fully read and sorted.
        let mut size = Size::default();
        while !self.cursor.take(")") {
            if !constants.is_empty() && !self.cursor.take(",") {
                return Err(self.cursor.expected("`,` or `)`"));
            }
            let start = self.cursor;
            let constant = self.cursor.constant()?;
            size.add_constant(&constant).map_err(|error| start.locate(error))?;
            constants.push(constant);
        }
        Ok(Predicate::one_of(constants))
    }

    fn expected_junction(&self, what: &str) -> Error {
        self.foreign_symbol(&FOREIGN_JUNCTIONS).unwrap_or_else(|| self.cursor.expected(what))
    }

    fn foreign_symbol(&self, symbols: &[(&str, &str)]) -> Option<Error> {
        let (foreign, ours) = symbols.iter().find(|(foreign, _)| self.cursor.is_at(foreign))?;
        Some(self.cursor.error(format!("write `{ours}` instead of `{foreign}`")))
    }
}

fn keyword(junction: Junction) -> &'static str {
    match junction {
        Junction::And => "and",
        Junction::Or => "or",
    }
}

fn symbol(comparison: Comparison) -> &'static str {
    match comparison {
        Comparison::Equal => "=",
        Comparison::NotEqual => "!=",
        Comparison::Less => "<",
        Comparison::LessOrEqual => "<=",
        Comparison::Greater => ">",
        Comparison::GreaterOrEqual => ">=",
    }
}

fn write_node(node: &Node, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match node {
        Node::Condition(path, predicate) => write_condition(path, predicate, f),
        Node::List(junction, nodes) => {
            let Some((first, others)) = nodes.split_first() else {
                return write!(f, "{}", *junction == Junction::And);
            };
            write_operand(first, f)?;
            others.iter().try_for_each(|node| {
                write!(f, " {} ", keyword(*junction))?;
                write_operand(node, f)
            })
        }
        Node::Not(node) => {
            f.write_str("not ")?;
            write_operand(node, f)
        }
    }
}

fn write_operand(node: &Node, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if !matches!(node, Node::List(_, nodes) if !nodes.is_empty()) {
        return write_node(node, f);
    }
    f.write_str("(")?;
    write_node(node, f)?;
    f.write_str(")")
}

fn write_condition(path: &Path, predicate: &Predicate, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match predicate {
        Predicate::Compare(comparison, constant) => write!(f, "{path} {} {constant}", symbol(*comparison)),
        Predicate::OneOf(constants) => {
            let constants: Vec<String> = constants.iter().map(ToString::to_string).collect();
            write!(f, "{path} in ({})", constants.join(", "))
        }
        Predicate::StartsWith(prefix) => write!(f, "{path} starts_with {}", quote(prefix)),
        Predicate::Exists => write!(f, "exists {path}"),
    }
}
