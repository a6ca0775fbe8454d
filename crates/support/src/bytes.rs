//! Sizes as people write and read them.

/// A number of bytes: `8GiB`, `512MiB`, `1.5G`, `4096`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bytes(pub usize);

impl std::str::FromStr for Bytes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unit_at = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = text.split_at(unit_at);
        let number: f64 = number.parse().map_err(|_| format!("`{text}` does not begin with a number"))?;
        let factor: f64 = match unit.trim() {
            "" | "B" => 1.0,
            "K" | "KB" => 1e3,
            "M" | "MB" => 1e6,
            "G" | "GB" => 1e9,
            "T" | "TB" => 1e12,
            "Ki" | "KiB" => 1024.0,
            "Mi" | "MiB" => 1024.0 * 1024.0,
            "Gi" | "GiB" => 1024.0 * 1024.0 * 1024.0,
            "Ti" | "TiB" => 1024.0 * 1024.0 * 1024.0 * 1024.0,
            unit => return Err(format!("`{unit}` is not a size unit; use KiB, MiB, GiB or TiB")),
        };
        Ok(Self((number * factor) as usize))
    }
}

impl std::fmt::Display for Bytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const UNITS: [&str; 4] = ["B", "KiB", "MiB", "GiB"];
        let mut value = self.0 as f64;
        let mut unit = 0;
        while value >= 1024.0 && unit + 1 < UNITS.len() {
            value /= 1024.0;
            unit += 1;
        }
        if unit == 0 { write!(f, "{} B", self.0) } else { write!(f, "{value:.1} {}", UNITS[unit]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_parse_with_every_unit() {
        let parse = |text: &str| text.parse::<Bytes>().map(|b| b.0);
        assert_eq!(parse("4096"), Ok(4096));
        assert_eq!(parse("8GiB"), Ok(8 << 30));
        assert_eq!(parse("1.5KiB"), Ok(1536));
        assert_eq!(parse("2M"), Ok(2_000_000));
        assert!(parse("8 parsecs").is_err_and(|e| e.contains("parsecs")));
        assert!(parse("GiB").is_err());
    }
}
