//! Times: strings in the `date-time` form of RFC 3339, and their canonical spelling, which sorts by instant.
//!
//! **This is part of a disk format**: instant terms encode the canonical spelling, so neither it nor the set of
//! accepted strings may change. That is why no library parses them. `tests/golden/instant_terms.txt` pins both.
//!
//! The canonical spelling is `YYYY-MM-DDTHH:MM:SS[.fraction]+00:00`, without trailing zeros in the fraction. `+` sorts
//! before `.` and the digits, so byte order is the order of instants. A leap second stays second 60 of its minute. An
//! offset is less than a day, so it moves the date by at most one. The days just outside the years 0000 to 9999 are
//! spelled `0000-01-00` and `9999-12-32`.

const MINUTES_PER_DAY: i32 = 24 * 60;

/// The length of a time up to its whole seconds.
pub(crate) const SECONDS_BYTES: usize = 19;

/// What is known about the spelling of some times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spelling {
    /// Each has a `T` and an offset of zero, so its text sorts like its instant, up to the whole second.
    Utc,
    /// Some may have another offset or separator.
    Any,
}

/// Whether `text` is a time that is not [`Spelling::Utc`].
pub(crate) fn is_respelled(text: &[u8]) -> bool {
    let is_utc = matches!(text, [.., b'Z' | b'z'] | [.., b'0', b'0', b':', b'0', b'0']);
    !(is_utc && text.get(10) == Some(&b'T')) && canonical(text).is_some()
}

/// Returns the canonical spelling of `text`, or `None` if it is not a time.
pub(crate) fn canonical(text: &[u8]) -> Option<Vec<u8>> {
    let (head, rest) = text.split_at_checked(19)?;
    if !matches!(head[10], b'T' | b't' | b' ') || head[16] != b':' || number(&head[17..])? > 60 {
        return None;
    }
    let date = Date::parse(head).filter(|date| date.is_valid())?;
    let (fraction, zone) = match rest.strip_prefix(b".") {
        Some(rest) => match rest.iter().take_while(|byte| byte.is_ascii_digit()).count() {
            0 => return None,
            digits => rest.split_at(digits),
        },
        None => (&[][..], rest),
    };
    let offset = match zone {
        [b'Z' | b'z'] => 0,
        [b'+', offset @ ..] => minutes(offset)?,
        [b'-', offset @ ..] => -minutes(offset)?,
        _ => return None,
    };
    let (date, minute) = match minutes(&head[11..16])? - offset {
        minute @ ..0 => (date.previous(), minute + MINUTES_PER_DAY),
        minute @ MINUTES_PER_DAY.. => (date.next(), minute - MINUTES_PER_DAY),
        minute => (date, minute),
    };

    let mut spelling = Vec::with_capacity(text.len() + 5);
    spelling.extend(date.spelling());
    spelling.push(b'T');
    spelling.extend(two_digits(minute / 60));
    spelling.push(b':');
    spelling.extend(two_digits(minute % 60));
    spelling.extend(&head[16..]);
    if let Some(last) = fraction.iter().rposition(|digit| *digit != b'0') {
        spelling.push(b'.');
        spelling.extend(&fraction[..=last]);
    }
    spelling.extend(b"+00:00");
    Some(spelling)
}

/// Spells a time that is given in nanoseconds since 1970. Outside the years 0000 to 9999, the result is not a time.
pub(crate) fn spell_unix_time(nanoseconds: i128) -> String {
    const DAYS_PER_400_YEARS: i128 = 146_097;
    const DAYS_BEFORE_1970: i128 = 719_528;
    let (seconds, fraction) = (nanoseconds.div_euclid(1_000_000_000), nanoseconds.rem_euclid(1_000_000_000));
    let (days, second) = (seconds.div_euclid(86_400) + DAYS_BEFORE_1970, seconds.rem_euclid(86_400));
    // The calendar repeats every 400 years.
    let (mut year, mut month, mut day) = (0, 1, days.rem_euclid(DAYS_PER_400_YEARS));
    while day >= i128::from(days_in_month(year, month)) {
        day -= i128::from(days_in_month(year, month));
        (year, month) = if month == 12 { (year + 1, 1) } else { (year, month + 1) };
    }
    let year = i128::from(year) + days.div_euclid(DAYS_PER_400_YEARS) * 400;
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{:02}T{hour:02}:{minute:02}:{second:02}.{fraction:09}Z", day + 1)
}

/// A day of the Gregorian calendar. Dates sort like their spellings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Date {
    year: i32,
    month: i32,
    day: i32,
}

impl Date {
    pub(crate) const BEFORE_FIRST: Self = Self { year: 0, month: 1, day: 0 };
    pub(crate) const AFTER_LAST: Self = Self { year: 9999, month: 12, day: 32 };

    /// Reads the date at the start of `text`, without checking that the calendar has it.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let text = text.get(..10).filter(|text| text[4] == b'-' && text[7] == b'-')?;
        Some(Self { year: number(&text[..4])?, month: number(&text[5..7])?, day: number(&text[8..])? })
    }

    /// Returns the first valid date for which `holds` is true, or the day after the last. If `holds` is true for a
    /// date, it must be true for all later ones.
    pub(crate) fn first_where(holds: impl Fn(Self) -> bool) -> Self {
        // The search gives every month 31 days.
        const DATES: i32 = 10_000 * 12 * 31;
        let date =
            |index: i32| Self { year: index / (12 * 31), month: index / 31 % 12 + 1, day: index % 31 + 1 };
        let (mut low, mut high) = (0, DATES);
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if holds(date(middle)) { (low, middle) } else { (middle + 1, high) };
        }
        (low..DATES).map(date).find(|date| date.is_valid()).unwrap_or(Self::AFTER_LAST)
    }

    pub(crate) fn previous(self) -> Self {
        match self {
            Self { day: 2.., .. } => Self { day: self.day - 1, ..self },
            Self { year, month: month @ 2.., .. } => {
                Self { year, month: month - 1, day: days_in_month(year, month - 1) }
            }
            Self { year: year @ 1.., .. } => Self { year: year - 1, month: 12, day: 31 },
            Self { .. } => Self::BEFORE_FIRST,
        }
    }

    pub(crate) fn next(self) -> Self {
        match self {
            Self { year, month, day } if day < days_in_month(year, month) => Self { day: day + 1, ..self },
            Self { year, month: month @ ..12, .. } => Self { year, month: month + 1, day: 1 },
            Self { year: year @ ..9999, .. } => Self { year: year + 1, month: 1, day: 1 },
            Self { .. } => Self::AFTER_LAST,
        }
    }

    pub(crate) fn spelling(self) -> [u8; 10] {
        let [[a, b], [c, d], [e, f], [g, h]] =
            [self.year / 100, self.year % 100, self.month, self.day].map(two_digits);
        [a, b, c, d, b'-', e, f, b'-', g, h]
    }

    fn is_valid(self) -> bool {
        (1..=12).contains(&self.month) && (1..=days_in_month(self.year, self.month)).contains(&self.day)
    }
}

fn days_in_month(year: i32, month: i32) -> i32 {
    match month {
        2 => 28 + i32::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// Reads `HH:MM` as a number of minutes.
fn minutes(text: &[u8]) -> Option<i32> {
    let [_, _, b':', _, _] = text else { return None };
    let (hours, minutes) = (number(&text[..2])?, number(&text[3..])?);
    (hours < 24 && minutes < 60).then_some(hours * 60 + minutes)
}

/// Reads at most four digits.
fn number(digits: &[u8]) -> Option<i32> {
    digits.iter().try_fold(0, |sum, digit| digit.is_ascii_digit().then(|| sum * 10 + i32::from(digit - b'0')))
}

fn two_digits(number: i32) -> [u8; 2] {
    [b'0' + (number / 10) as u8, b'0' + (number % 10) as u8]
}
