//! Reads whole numbers in any notation, such as `10.0` or `1e1`. It works on the text, because a floating-point number
//! would round a lease id.

/// Returns the value of a decimal number if it is whole and fits in `T`.
pub(super) fn parse_whole<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if !whole.ends_with(|last: char| last.is_ascii_digit()) {
        return None;
    }
    let fraction = fraction.trim_end_matches('0');
    let digits: i128 = [whole, fraction].concat().parse().ok()?;
    let exponent = exponent.parse::<i32>().ok()?.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10_i128.checked_pow(exponent.unsigned_abs())?;
    let number = if exponent < 0 { (digits % scale == 0).then_some(digits / scale) } else { digits.checked_mul(scale) };
    number?.try_into().ok()
}

/// Rewrites the whole numbers of a JSON document as plain integers.
pub(super) fn normalize(mut json: &[u8]) -> Vec<u8> {
    let (mut out, mut is_in_string) = (Vec::with_capacity(json.len()), false);
    while let Some(first) = json.first() {
        is_in_string ^= *first == b'"';
        let len = match first {
            b'\\' => json.len().min(2),
            b'-' | b'0'..=b'9' if !is_in_string => {
                json.iter().take_while(|byte| byte.is_ascii_digit() || b"+-.eE".contains(byte)).count()
            }
            _ => 1,
        };
        let (token, rest) = json.split_at(len);
        match (len > 1).then(|| parse_whole::<i128>(str::from_utf8(token).ok()?)).flatten() {
            Some(number) => out.extend_from_slice(number.to_string().as_bytes()),
            None => out.extend_from_slice(token),
        }
        json = rest;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::super::parse_request;
    use mareedb_api::etcd as pb;
    use prost::Message;

    #[test]
    fn a_whole_number_is_read_exactly_in_any_notation() {
        for (number, expected) in [
            ("10.0", Some(10)),
            ("1E+1", Some(10)),
            ("-1200e-2", Some(-12)),
            ("-0", Some(0)),
            (r#""0.25e2""#, Some(25)),
            ("9007199254740993.0", Some((1 << 53) + 1)),
            ("9.223372036854775807e18", Some(i64::MAX)),
            ("9.223372036854775808e18", None),
            ("1.00000000000000000001", None),
            ("15e-1", None),
            (r#"".-5e2""#, None),
        ] {
            let json = format!(r#"{{"note":"\"","key":"1e10","lease":{number}}}"#);
            let put = parse_request("/etcdserverpb.KV/Put", json.as_bytes()).ok();
            let put = put.map(|message| pb::PutRequest::decode(&message[..]).unwrap());
            assert_eq!(put.as_ref().map(|put| put.lease), expected, "{number}");
            assert!(put.is_none_or(|put| put.key == b"\xd5\xed\x74"[..]), "a string must not change");
        }
    }
}
