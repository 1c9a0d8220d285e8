//! Random scalars, documents and filters. They use few distinct names and values, so that filters often match
//! documents. Some values are close to the length at which terms are truncated.

use krita_json::{Field, Filter, Path, Scalar};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

/// Generates the same cases in every run, unless `PROPTEST_RNG_SEED` is set.
pub(crate) fn config(cases: u32) -> ProptestConfig {
    let default = ProptestConfig::default();
    let rng_seed = if default.rng_seed == RngSeed::Random { RngSeed::Fixed(47) } else { default.rng_seed };
    ProptestConfig { cases, rng_seed, failure_persistence: None, ..default }
}

/// Generates a number, as an integer count of thousandths and as one of its JSON spellings.
pub(crate) fn small_number() -> impl Strategy<Value = (i128, String)> {
    let thousandths =
        prop_oneof![(-3..4i128).prop_map(|n| n * 1000), -1200..1200i128, any::<i64>().prop_map(i128::from)];
    (thousandths, 0..4).prop_map(|(value, spelling)| {
        let (sign, magnitude) = (if value < 0 { "-" } else { "" }, value.abs());
        let text = match spelling {
            0 => format!("{value}e-3"),
            1 => format!("{sign}0.00{magnitude:020}E+19"),
            2 if value % 1000 == 0 => (value / 1000).to_string(),
            _ => format!("{sign}{}.{:03}0", magnitude / 1000, magnitude % 1000),
        };
        (value, text)
    })
}

pub(crate) fn string() -> impl Strategy<Value = String> {
    let characters = select(&['\0', 'a', 'b', '"', '\\', '\n', '\u{e9}', '\u{ffff}', '\u{10ffff}'][..]);
    (select(&[0, 0, 0, 316, 317][..]), vec(characters, 0..4))
        .prop_map(|(padding, tail)| "a".repeat(padding) + &String::from_iter(tail))
}

/// Generates a time near the end of a month or of the calendar: a tuple that sorts by instant, and a spelling.
pub(crate) fn time() -> impl Strategy<Value = ((i32, u8, String), String)> {
    // Consecutive days have consecutive numbers.
    let days = [
        (0, "0000-01-01"),
        (1, "0000-01-02"),
        (10, "2023-12-31"),
        (11, "2024-01-01"),
        (20, "2024-02-28"),
        (21, "2024-02-29"),
        (22, "2024-03-01"),
        (30, "2026-02-28"),
        (31, "2026-03-01"),
        (40, "9999-12-30"),
        (41, "9999-12-31"),
    ];
    let zones = [(0, "Z"), (0, "z"), (0, "-00:00"), (60, "+01:00"), (1439, "+23:59"), (-1439, "-23:59")];
    let clock = (select(&[0, 60, 720, 1439][..]), select(&[0u8, 0, 59, 60][..]));
    let fraction = select(&["", "", ".0", ".5", ".50", ".05", ".5000000001"][..]);
    (select(days.to_vec()), select(&["T", "t", " "][..]), clock, fraction, select(zones.to_vec())).prop_map(
        |((day, date), separator, (minute, second), fraction, (offset, zone))| {
            let instant =
                (day * 1440 + minute - offset, second, fraction.trim_end_matches(['0', '.']).to_owned());
            (
                instant,
                format!("{date}{separator}{:02}:{:02}:{second:02}{fraction}{zone}", minute / 60, minute % 60),
            )
        },
    )
}

pub(crate) fn scalar() -> impl Strategy<Value = Scalar> {
    let long_number = (select(&["", "-"][..]), 625..629usize, 0..1000).prop_map(|(sign, zeros, tail)| {
        Scalar::number(&format!("{sign}1.{}{tail:03}", "0".repeat(zeros))).unwrap()
    });
    prop_oneof![
        1 => Just(Scalar::null()),
        1 => any::<bool>().prop_map(Scalar::from),
        3 => small_number().prop_map(|(_, text)| Scalar::number(&text).unwrap()),
        2 => long_number,
        4 => string().prop_map(Scalar::from),
    ]
}

/// An object with the members `a` and `b`, which may be missing, repeated or nested.
pub(crate) fn document() -> impl Strategy<Value = String> {
    let leaf =
        prop_oneof![8 => scalar().prop_map(|scalar| scalar.to_string()), 1 => Just("[1, {}]".to_owned())]
            .boxed();
    object(prop_oneof![3 => leaf.clone(), 1 => object(leaf)])
}

fn object(value: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
    vec((select(&["a", "b", r"\u0061"][..]), value), 0..4).prop_map(|members| {
        let members: Vec<_> = members.iter().map(|(name, value)| format!(r#""{name}" : {value}"#)).collect();
        format!("{{{}}}", members.join(", "))
    })
}

/// A path whose names occur in [`document`].
pub(crate) fn known_path() -> impl Strategy<Value = Path> {
    select(&["a", "a", "a", "b", "a.a", "a.b"][..]).prop_map(crate::path)
}

/// A path whose text form may need quoting or escaping.
pub(crate) fn awkward_path() -> impl Strategy<Value = Path> {
    let words =
        &["a", "not", "AND", "in", "exists", "true", "null", "is", "a.b", "a b", "a-1", "-", "0", "\u{e9}"];
    vec(prop_oneof![3 => select(&words[..]).prop_map(str::to_owned), 1 => string()], 1..4)
        .prop_map(|names| Path::new(names).unwrap())
}

pub(crate) fn filter(path: impl Strategy<Value = Path> + 'static) -> impl Strategy<Value = Filter> {
    let condition =
        (path, 0..9, vec(scalar(), 1..4), string()).prop_map(|(path, kind, mut values, prefix)| {
            let (field, value) = (Field::from(path), values.remove(0));
            match kind {
                0 => field.equals(value),
                1 => field.not_equals(value),
                2 => field.less_than(value),
                3 => field.at_most(value),
                4 => field.greater_than(value),
                5 => field.at_least(value),
                6 => field.one_of(values),
                7 => field.starts_with(prefix),
                _ => field.exists(),
            }
        });
    condition.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            2 => vec(inner.clone(), 0..4).prop_map(Filter::all),
            2 => vec(inner.clone(), 0..4).prop_map(Filter::any),
            1 => inner.prop_map(|filter| !filter),
        ]
    })
}
