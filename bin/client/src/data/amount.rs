//! Reads numbers as spreadsheets format them: with a currency, grouped digits, or parentheses for a negative amount.

/// Currency signs, and the abbreviations that are not three capital letters.
const CURRENCY_SIGNS: &str = "$€£¥￥₹₩₽₺₪₫₴₦₱฿円元";
const CURRENCY_WORDS: [&str; 12] =
    ["kr", "kr.", "zł", "Kč", "Ft", "Fr.", "lei", "R", "RM", "Rp", "Rs", "Rs."];

/// These look like currency codes, but scale the number.
const MULTIPLES: [&str; 11] = ["TSD", "THS", "TYS", "MIL", "MIO", "MLN", "MRD", "MLD", "BIL", "BIO", "BLN"];

const MINUS_SIGNS: [char; 2] = ['-', '\u{2212}'];

/// A formatted number.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Amount<'a> {
    /// The sign and the digits, with a decimal point.
    pub(super) plain: String,
    /// Empty if the cell has none.
    pub(super) currency: &'a str,
}

impl<'a> Amount<'a> {
    /// Reads a cell whose decimal separator is `point`. Groups must be well-formed, so `12,50` is never 1250.
    pub(super) fn parse(cell: &'a str, point: char) -> Option<Self> {
        // Excel's Accounting format writes zero as a dash.
        if let Some((before, after)) = cell.split_once('-')
            && let ["", currency] | [currency, ""] = [before.trim(), after.trim()]
            && is_currency(currency)
        {
            return Some(Self { plain: "0".to_owned(), currency });
        }
        let is_digit = |c: char| c.is_ascii_digit();
        let (first, last) = (cell.find(is_digit)?, cell.rfind(is_digit)?);
        let (before, digits, after) = (&cell[..first], &cell[first..=last], &cell[last + 1..]);
        let is_mark = |c: char| MINUS_SIGNS.contains(&c) || "+()".contains(c);
        let marks = |text: &str| text.replace(|c| !is_mark(c), "").replace(MINUS_SIGNS, "-");
        let sign = match (marks(before).as_str(), marks(after).as_str()) {
            ("" | "+", "") => "",
            ("-", "") | ("", "-") | ("(", ")") => "-",
            _ => return None,
        };
        let currency =
            match [before, after].map(|text| text.trim_matches(|c| is_mark(c) || c.is_whitespace())) {
                ["", text] | [text, ""] if text.is_empty() || is_currency(text) => text,
                _ => return None,
            };
        let (whole, fraction) = digits.split_once(point).unwrap_or((digits, ""));
        let (whole, point) = (ungrouped(whole)?, if fraction.is_empty() { "" } else { "." });
        fraction
            .chars()
            .all(is_digit)
            .then(|| Self { plain: format!("{sign}{whole}{point}{fraction}"), currency })
    }

    /// Whether the cell may instead be a code, such as `SKU-100`, `R2` or `00501`.
    pub(super) fn may_be_code(&self, cell: &str) -> bool {
        let has_word = self.currency.ends_with(|c: char| c.is_ascii_alphabetic());
        (has_word && !cell.contains(char::is_whitespace))
            || cell.bytes().all(|b| b.is_ascii_digit() || b == b'+')
    }
}

/// Whether the text is like `€`, `US$`, `CHF` or `kr`.
fn is_currency(text: &str) -> bool {
    let are_capitals = |text: &str| text.bytes().all(|byte| byte.is_ascii_uppercase());
    match text.strip_suffix(|c| CURRENCY_SIGNS.contains(c)) {
        // `K€` and `M€` are multiples.
        Some(country) => {
            country.len() <= 2 && are_capitals(country) && !["K", "M", "B", "T"].contains(&country)
        }
        None => {
            (text.len() == 3 && are_capitals(text) && !MULTIPLES.contains(&text))
                || CURRENCY_WORDS.contains(&text)
        }
    }
}

/// Removes the separators from an integer. Groups have three digits; in India, all but the last have two.
fn ungrouped(whole: &str) -> Option<String> {
    let Some(separator) = whole.chars().find(|c| !c.is_ascii_digit()) else { return Some(whole.to_owned()) };
    let groups: Vec<&str> = whole.split(separator).collect();
    let [first, middle @ .., last] = groups.as_slice() else { return None };
    let is_grouped = ".,'’ \u{a0}\u{2009}\u{202f}".contains(separator)
        && !first.starts_with('0')
        && last.len() == 3
        && [2, 3].iter().any(|size| first.len() <= *size && middle.iter().all(|group| group.len() == *size));
    Some(groups.concat()).filter(|digits| is_grouped && digits.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_of_several_locales_keep_their_digits() {
        for (cell, point, plain, currency) in [
            ("$1,234.50", '.', "1234.50", "$"),
            ("-$5", '.', "-5", "$"),
            (" $-  ", '.', "0", "$"),
            ("$ (1,000,000)", '.', "-1000000", "$"),
            ("CHF 1'234.05", '.', "1234.05", "CHF"),
            ("₹12,34,567", '.', "1234567", "₹"),
            ("1\u{202f}212,50\u{a0}€", ',', "1212.50", "€"),
            ("R$ \u{2212}1.234", ',', "-1234", "R$"),
            ("7,25-", ',', "-7.25", ""),
        ] {
            assert_eq!(Amount::parse(cell, point), Some(Amount { plain: plain.to_owned(), currency }));
        }
    }

    #[test]
    fn other_text_is_not_guessed() {
        for cell in [
            "12,50",
            "0,125",
            "1234,567",
            "1.234,5",
            "1,234 567",
            "5%",
            "$5k",
            "5 M€",
            "1.5 MIO",
            "(5",
            "-(5)",
            "$.5",
            "1-234",
        ] {
            assert_eq!(Amount::parse(cell, '.'), None, "{cell}");
        }
    }
}
