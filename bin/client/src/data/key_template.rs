//! `import --key-template`: builds each key from text, the cells of a row and the row's number.
//!
//! In `order/{<Name>}/<#>`, `<Name>` is a cell, `<#>` is the row number, and the braces make a hash tag. Rows that
//! differ in these cells get different keys: punctuation ends each cell, and is percent-encoded inside it.

/// The name that stands for the row number.
const ROW_NUMBER: &str = "#";

/// What a cell could otherwise use to start an escape, a hash tag, a path segment or a cell of a spread counter.
const RESERVED: [char; 5] = ['%', '{', '}', '/', '~'];

/// Validates a template.
pub(super) fn parse(template: &str) -> Result<String, &'static str> {
    let placeholders = template.matches('<').count();
    if placeholders == 0 || places(template).count() != placeholders {
        return Err("it must have columns as <NAME> or the row number as <#>, such as 'order/<Name>/<#>'");
    }
    let is_separated = |(at, (_, after)): (usize, (&str, &str))| match after.chars().next() {
        Some(next) => next.is_ascii_punctuation() && next != '%',
        None => at + 1 == placeholders,
    };
    if !places(template).enumerate().all(is_separated) {
        return Err("punctuation other than % must follow each <NAME>, unless it ends the template");
    }
    Ok(template.to_owned())
}

/// The columns that a template names.
pub(super) fn columns(template: &str) -> impl Iterator<Item = &str> {
    places(template).map(|(name, _)| name).filter(|name| *name != ROW_NUMBER)
}

/// Builds the key of the row `number`. `cell` returns the text in a column.
pub(super) fn key<'c>(
    template: &str,
    number: u64,
    cell: impl Fn(&str) -> Result<&'c str, String>,
) -> Result<String, String> {
    let (mut key, number) = (template.split('<').next().unwrap_or_default().to_owned(), number.to_string());
    for (name, after) in places(template) {
        let text = if name == ROW_NUMBER { number.as_str() } else { cell(name)? };
        for character in text.chars() {
            match RESERVED.contains(&character) || after.starts_with(character) {
                true => key.push_str(&format!("%{:02X}", u32::from(character))),
                false => key.push(character),
            }
        }
        key.push_str(after);
    }
    Ok(key)
}

/// Each name in angle brackets, with the text up to the next one.
fn places(template: &str) -> impl Iterator<Item = (&str, &str)> {
    template.split('<').skip(1).filter_map(|part| part.split_once('>')).filter(|(name, _)| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::super::source::tests::import;
    use super::*;

    #[test]
    fn rows_without_an_id_get_distinct_keys() {
        let flags = "--key-template o/{<name>}/<#> --value-column item";
        let lines = "{\"name\":\"a\",\"item\":\"x\"}\n\n{\"name\":\"a\",\"item\":\"y\"}";
        for file in ["Name,item\na,x\n,\na,y\n", lines, &format!("[{}]", lines.replace("\n\n", ","))] {
            assert_eq!(import(file, flags).unwrap().0, ["o/{a}/1=x", "o/{a}/2=y"], "{file}");
        }
    }

    #[test]
    fn cell_stays_in_its_place() {
        let (pairs, _) =
            import("a,b,value\nx-y,z,1\nx,y-z,2\n{~1}/,%,3\n", "--key-template <a>-<b>").unwrap();
        assert_eq!(pairs, ["x%2Dy-z=1", "x-y-z=2", "%7B%7E1%7D%2F-%25=3"]);
        for file in ["a,b\nx,\n", "a,c\nx,y\n", r#"{"a":"x","b":null}"#] {
            assert!(import(file, "--key-template <a>-<b>").unwrap_err().contains("\"b\""), "{file}");
        }
    }

    #[test]
    fn ambiguous_template_is_rejected() {
        for template in ["", "order/", "<a", "<>", "<a><b>", "<a>1<b>", "<a>%<b>"] {
            assert!(parse(template).is_err(), "{template}");
        }
    }
}
