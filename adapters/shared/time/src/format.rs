//! Reads the fields of a time by a format with the placeholders of `strftime`.

use std::iter::once;

use chrono::format::{Fixed, Item, Numeric, Parsed, StrftimeItems, parse_and_remainder};

use crate::error::{FormatError, TimeError};

/// The digits of a fraction that make nanoseconds.
const FRACTION_DIGITS: usize = 9;

/// Validates a format for [`Reading::with_format`](crate::Reading::with_format).
///
/// # Errors
/// Fails if the format is invalid, or leaves it open which time a text means.
pub fn check_format(format: &str) -> Result<(), FormatError> {
    let has = |test: fn(&Item<'_>) -> bool| StrftimeItems::new(format).any(|item| test(&item));
    if has(|item| matches!(item, Item::Error)) {
        return Err(FormatError::Placeholder);
    }
    let has_half_of_day = has(|item| {
        matches!(
            item,
            Item::Fixed(Fixed::LowerAmPm | Fixed::UpperAmPm) | Item::Numeric(Numeric::Hour, _)
        )
    });
    if has(|item| matches!(item, Item::Numeric(Numeric::Hour12, _))) && !has_half_of_day {
        return Err(FormatError::TwelveHours);
    }
    if has(|item| matches!(item, Item::Numeric(Numeric::Timestamp, _))) && has(is_calendar_field) {
        return Err(FormatError::UnixSecondsWithFields);
    }
    Ok(())
}

/// Returns whether an item is a part of the date or of the time of day, in whole seconds.
const fn is_calendar_field(item: &Item<'_>) -> bool {
    match item {
        Item::Numeric(field, _) => !matches!(field, Numeric::Timestamp | Numeric::Nanosecond),
        Item::Fixed(field) => matches!(
            field,
            Fixed::ShortMonthName
                | Fixed::LongMonthName
                | Fixed::ShortWeekdayName
                | Fixed::LongWeekdayName
                | Fixed::LowerAmPm
                | Fixed::UpperAmPm
                | Fixed::RFC3339
        ),
        _ => false,
    }
}

/// The fields that have been read from a text.
#[derive(Default)]
pub(crate) struct Fields<'a> {
    pub(crate) parsed: Parsed,
    /// The text of `%Z`, or an empty one.
    pub(crate) abbreviation: &'a str,
}

impl<'a> Fields<'a> {
    /// Reads the start of `text`, and returns the rest.
    pub(crate) fn read(&mut self, text: &'a str, format: &str) -> Result<&'a str, TimeError> {
        StrftimeItems::new(format).try_fold(text, |rest, item| self.read_item(rest, &item))
    }

    fn read_item(&mut self, text: &'a str, item: &Item<'_>) -> Result<&'a str, TimeError> {
        match item {
            // chrono would read `.75` as 75 nanoseconds. Python and others mean a fraction.
            Item::Numeric(Numeric::Nanosecond, _) => return self.read_fraction(text),
            // chrono would skip the name.
            Item::Fixed(Fixed::TimezoneName) => {
                let end = text.find(char::is_whitespace).unwrap_or(text.len());
                self.abbreviation = &text[..end];
                return Ok(&text[end..]);
            }
            // chrono would read `26` as the year 26.
            Item::Numeric(Numeric::Year | Numeric::IsoYear, _) | Item::Fixed(Fixed::RFC3339)
                if (1..4).contains(&leading_digits(text.trim_start()).len()) =>
            {
                return Err(TimeError::ShortYear);
            }
            _ => {}
        }
        parse_and_remainder(&mut self.parsed, text, once(item)).map_err(|_| TimeError::Mismatch)
    }

    fn read_fraction(&mut self, text: &'a str) -> Result<&'a str, TimeError> {
        let digits = leading_digits(text);
        let kept = &digits[..digits.len().min(FRACTION_DIGITS)];
        let number: i64 = kept.parse().map_err(|_| TimeError::Mismatch)?;
        let nanos = number * 10_i64.pow((FRACTION_DIGITS - kept.len()) as u32);
        let set = self.parsed.set_nanosecond(nanos);
        set.map_err(|_| TimeError::Mismatch)?;
        Ok(&text[digits.len()..])
    }
}

fn leading_digits(text: &str) -> &str {
    &text[..text.bytes().take_while(u8::is_ascii_digit).count()]
}
