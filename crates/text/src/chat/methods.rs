//! Python's methods and Jinja2's filters that chat templates use, and that minijinja lacks or defines differently.

use minijinja::value::{Kwargs, Tuple, Value, ValueKind, from_args};
use minijinja::{Error, ErrorKind, State};
use minijinja_contrib::pycompat;

use super::python;

/// minijinja's callback for unknown methods.
pub(super) fn call(state: &mut State<'_, '_>, value: &Value, method: &str, args: &[Value]) -> Result<Value, Error> {
    if let ("index", ValueKind::Seq, [item]) = (method, value.kind(), args) {
        let missing = || Error::new(ErrorKind::InvalidOperation, format!("{} is not in list", python::repr(item)));
        return value.try_iter()?.position(|it| it == *item).map(Value::from).ok_or_else(missing);
    }
    let Some(text) = value.as_str() else { return pycompat::unknown_method_callback(state, value, method, args) };
    match method {
        "rsplit" => {
            let (separator, limit): (Option<&str>, Option<i64>) = from_args(args)?;
            Ok(rsplit(text, separator, limit.and_then(|limit| usize::try_from(limit).ok())).into())
        }
        "partition" | "rpartition" => {
            let (separator,): (&str,) = from_args(args)?;
            if separator.is_empty() {
                return Err(Error::new(ErrorKind::InvalidOperation, "empty separator"));
            }
            let found = if method == "partition" { text.split_once(separator) } else { text.rsplit_once(separator) };
            let parts = match found {
                Some((before, after)) => [before, separator, after],
                None if method == "partition" => [text, "", ""],
                None => ["", "", text],
            };
            Ok(Value::from_object(Tuple::from(parts.map(Value::from))))
        }
        "removeprefix" | "removesuffix" => {
            let (part,): (&str,) = from_args(args)?;
            let rest = if method == "removeprefix" { text.strip_prefix(part) } else { text.strip_suffix(part) };
            Ok(rest.unwrap_or(text).into())
        }
        _ => pycompat::unknown_method_callback(state, value, method, args),
    }
}

pub(super) fn join(items: &Value, separator: Option<&str>, kwargs: Kwargs) -> Result<String, Error> {
    let attribute = kwargs.get::<Option<&str>>("attribute")?;
    let separator = separator.or(kwargs.get("d")?).unwrap_or_default();
    kwargs.assert_all_used()?;
    let text = |item: Value| Ok(python::str(&attribute.map_or(Ok(item.clone()), |name| item.get_attr(name))?));
    Ok(items.try_iter()?.map(text).collect::<Result<Vec<_>, Error>>()?.join(separator))
}

/// What is not a number becomes the `default`.
pub(super) fn int(value: &Value, default: Option<Value>) -> Value {
    let text = python::str(value);
    let as_float = |text: &str| text.parse::<f64>().ok().filter(|it| it.is_finite());
    let number = match value.kind() {
        ValueKind::Bool => Some(value.is_true().into()),
        _ => text.trim().parse::<i64>().ok().or(as_float(text.trim()).map(|it| it as i64)),
    };
    number.map(Value::from).or(default).unwrap_or(Value::from(0))
}

fn rsplit(text: &str, separator: Option<&str>, limit: Option<usize>) -> Vec<String> {
    let limit = limit.map_or(usize::MAX, |limit| limit.saturating_add(1));
    let mut parts: Vec<&str> = match separator {
        Some(separator) => text.rsplitn(limit, separator).collect(),
        None => {
            let mut parts = Vec::new();
            let mut rest = text.trim_end();
            while !rest.is_empty() && parts.len() + 1 < limit {
                let at = rest.rfind(char::is_whitespace);
                let word = at.map_or(0, |at| at + rest[at..].chars().next().map_or(1, char::len_utf8));
                parts.push(&rest[word..]);
                rest = rest[..word].trim_end();
            }
            parts.extend((!rest.is_empty()).then_some(rest));
            parts
        }
    };
    parts.reverse();
    parts.into_iter().map(str::to_owned).collect()
}
