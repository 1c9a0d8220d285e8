//! Parses the argument of `--at`.

use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

const FORMS: &str =
    "expected a time such as '2026-12-26 14:03:00+01:00', '2026-12-26T13:03:00Z', '10m ago' or 'latest'";

/// The time to restore to, as the user has given it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum At {
    /// The last time that can be restored.
    Latest,
    /// Milliseconds since 1970.
    Time(u64),
    /// This long before the command started.
    Ago(Duration),
}

impl At {
    /// Returns the time in milliseconds since 1970, or `None` for [`At::Latest`].
    pub fn time_ms(self, now_ms: u64) -> Option<u64> {
        match self {
            Self::Latest => None,
            Self::Time(time_ms) => Some(time_ms),
            Self::Ago(age) => Some(now_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX))),
        }
    }
}

impl FromStr for At {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("latest") {
            return Ok(Self::Latest);
        }
        match text.strip_suffix("ago") {
            Some(age) => humantime::parse_duration(age.trim()).map(Self::Ago).map_err(|_| FORMS.to_owned()),
            None => parse_time_ms(text).map(Self::Time),
        }
    }
}

/// Parses an RFC 3339 time into milliseconds since 1970. Also accepts a space for the `T`, a time without seconds, and
/// the offsets that `date` prints. The offset is required: a wrong guess would restore data that is hours off.
pub fn parse_time_ms(text: &str) -> Result<u64, String> {
    let upper = text.to_ascii_uppercase();
    let (date, rest) = upper.split_at_checked("2026-12-26".len()).ok_or(FORMS)?;
    let rest = rest.strip_prefix(['T', ' ']).ok_or(FORMS)?;
    let is_of_clock = |it: char| it.is_ascii_digit() || matches!(it, ':' | '.' | ',');
    let (clock, offset) = rest.split_at(rest.find(|it| !is_of_clock(it)).unwrap_or(rest.len()));
    let (clock, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, "0"));
    let seconds = if clock.len() == "14:03".len() && fraction == "0" { ":00" } else { "" };
    let local = humantime::parse_rfc3339(&format!("{date}T{clock}{seconds}Z")).map_err(|_| FORMS)?;
    if fraction.is_empty() || !fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(FORMS.to_owned());
    }
    let fraction_ms: u64 = format!("{fraction:0<3}")[..3].parse().map_err(|_| FORMS)?;
    let local_ms = local.duration_since(UNIX_EPOCH).map_err(|_| FORMS)?.as_secs() * 1000 + fraction_ms;
    if offset.is_empty() {
        return Err(format!(
            "the time must have an offset from UTC: write '{text}Z' for UTC, or such as '{text}+01:00'"
        ));
    }
    let offset_minutes = parse_offset_minutes(offset.trim_start()).ok_or(FORMS)?;
    Ok(local_ms.saturating_add_signed(-offset_minutes * 60_000))
}

fn parse_offset_minutes(text: &str) -> Option<i64> {
    let (sign, digits) = match text.as_bytes() {
        b"Z" | b"UTC" => return Some(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };
    let digits = match *digits {
        [a, b] => [a, b, b'0', b'0'],
        [a, b, c, d] | [a, b, b':', c, d] => [a, b, c, d],
        _ => return None,
    };
    let [a, b, c, d] = digits.map(|digit| char::from(digit).to_digit(10).map(i64::from));
    let (hours, minutes) = (a? * 10 + b?, c? * 10 + d?);
    (hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-26T13:03:00Z.
    const TIME_MS: u64 = 1_798_290_180_000;

    #[test]
    fn equivalent_forms_give_the_same_time() {
        for text in [
            "2026-12-26T13:03:00Z",
            "2026-12-26t13:03:00z",
            "2026-12-26 14:03:00+01:00",
            "2026-12-26 14:03:00 +0100",
            "2026-12-26 14:03+01",
            "2026-12-26T07:33:00-05:30",
            "2026-12-27T00:03:00.000+11:00",
            " 2026-12-26 13:03:00 UTC ",
        ] {
            assert_eq!(text.parse(), Ok(At::Time(TIME_MS)), "{text}");
        }
    }

    #[test]
    fn fractions_are_rounded_down_to_milliseconds() {
        for (fraction, more_ms) in [(".5", 500), (".025", 25), (",999999999", 999)] {
            assert_eq!(parse_time_ms(&format!("2026-12-26T13:03:00{fraction}Z")), Ok(TIME_MS + more_ms));
        }
    }

    #[test]
    fn relative_times_count_from_now() {
        let time_ms = |text: &str| text.parse::<At>().unwrap().time_ms(TIME_MS);
        assert_eq!(time_ms("10m ago"), Some(TIME_MS - 600_000));
        assert_eq!(time_ms("1 hour 30 seconds ago"), Some(TIME_MS - 3_630_000));
        assert_eq!((time_ms("900 years ago"), time_ms("latest")), (Some(0), None));
    }

    #[test]
    fn time_without_an_offset_is_refused_with_a_suggestion() {
        assert!("2026-12-26 14:03:00".parse::<At>().unwrap_err().contains("'2026-12-26 14:03:00Z'"));
    }

    #[test]
    fn malformed_times_are_refused() {
        let clocks =
            ["25:00:00Z", "14:03:00+24:00", "14:03:00+1", "14:03:00 CET", "14:03:00.Z", "14:03.5Z", "1é:03Z"];
        let others =
            ["", "ago", "10 ago", "-5m ago", "10m", "2026-12-26", "2026-02-30T00:00:00Z", "2026-12-2é 1"];
        for text in
            clocks.map(|clock| format!("2026-12-26 {clock}")).into_iter().chain(others.map(String::from))
        {
            assert_eq!(text.parse::<At>(), Err(FORMS.to_owned()), "{text}");
        }
    }
}
