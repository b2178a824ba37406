//! Decimal128 as a CEL value, and its exact comparison with other numbers.

use std::{any::Any, cmp::Ordering};

use bson::Decimal128;
use cel::common::{
    types::{CelDouble, CelInt, CelUInt, Type},
    value::{StaticVal, Val},
};

pub(super) static DECIMAL_TYPE: Type = Type::new_unspecified_type("decimal");

/// The number of digits in `i64::MAX`.
const MAX_INT_DIGITS: usize = 19;

#[derive(Clone, Copy, Debug)]
pub(super) struct Decimal(pub(super) Decimal128);

impl Decimal {
    /// Returns the nearest double.
    pub(super) fn to_double(self) -> Option<f64> {
        self.0.to_string().parse().ok()
    }

    /// Rounds towards zero. Returns `None` for NaN or if the result is out of range.
    pub(super) fn to_int(self) -> Option<i64> {
        let number = Normalized::parse(&self.0.to_string())?;
        let len = usize::try_from(number.exponent).unwrap_or(0);
        if len > MAX_INT_DIGITS {
            return None;
        }

        // Cut the digits to `len`, or pad them with zeros.
        let whole: i128 = format!("0{:0<len$.len$}", number.digits).parse().ok()?;
        i64::try_from(whole * i128::from(number.sign)).ok()
    }
}

impl Val for Decimal {
    fn get_type(&self) -> &Type {
        &DECIMAL_TYPE
    }

    fn cel_type() -> &'static Type {
        &DECIMAL_TYPE
    }

    fn clone_as_boxed<'v>(&self) -> Box<dyn Val + 'v> {
        Box::new(*self)
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }
}

impl StaticVal for Decimal {}

pub(super) fn is_decimal(value: &dyn Val) -> bool {
    value.downcast_ref::<Decimal>().is_some()
}

/// Compares numbers of any type. Returns `None` if either value is NaN or not a number.
///
/// A double counts as its shortest decimal form, so the literal `9.99` equals the decimal 9.99.
pub(super) fn compare(left: &dyn Val, right: &dyn Val) -> Option<Ordering> {
    let left = Normalized::new(left)?;
    let right = Normalized::new(right)?;

    let magnitude = (left.exponent, &left.digits).cmp(&(right.exponent, &right.digits));
    let within_sign = if left.sign < 0 {
        magnitude.reverse()
    } else {
        magnitude
    };
    Some(left.sign.cmp(&right.sign).then(within_sign))
}

/// The number `sign * 0.digits * 10^exponent`.
#[derive(Default)]
struct Normalized {
    /// -1, 0 or 1.
    sign: i8,
    /// `i32::MAX` for an infinity.
    exponent: i32,
    /// Has no leading or trailing zeros.
    digits: String,
}

impl Normalized {
    fn new(value: &dyn Val) -> Option<Self> {
        let text = if let Some(decimal) = value.downcast_ref::<Decimal>() {
            decimal.0.to_string()
        } else if let Some(int) = value.downcast_ref::<CelInt>() {
            int.inner().to_string()
        } else if let Some(uint) = value.downcast_ref::<CelUInt>() {
            uint.inner().to_string()
        } else {
            value.downcast_ref::<CelDouble>()?.inner().to_string()
        };
        Self::parse(&text)
    }

    /// Parses a displayed integer, double or decimal into the form `sign * 0.digits * 10^exponent`,
    /// which is unique for each number. For example, `-1.50E+3` becomes `-0.15 * 10^4`. Returns
    /// `None` for NaN.
    fn parse(text: &str) -> Option<Self> {
        let (sign, text) = match text.strip_prefix('-') {
            Some(rest) => (-1, rest),
            None => (1, text),
        };
        if text == "NaN" {
            return None;
        }
        // The largest exponent makes an infinity compare beyond every finite number.
        if matches!(text, "inf" | "Infinity") {
            return Some(Self {
                sign,
                exponent: i32::MAX,
                digits: String::new(),
            });
        }

        let (mantissa, exponent) = text.split_once('E').unwrap_or((text, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = format!("{whole}{fraction}");
        let digits = digits.trim_start_matches('0');
        if digits.is_empty() {
            // Zero, of either sign.
            return Some(Self::default());
        }

        // The number of places that the decimal point moves left to precede the first digit.
        let shift = i32::try_from(digits.len()).ok()? - i32::try_from(fraction.len()).ok()?;
        Some(Self {
            sign,
            exponent: exponent.parse::<i32>().ok()? + shift,
            digits: digits.trim_end_matches('0').to_owned(),
        })
    }
}
