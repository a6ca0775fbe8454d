//! The defaults that a site has set for NCCL, which describe its RDMA network for other programs too.

use std::fmt;

/// The value of `NCCL_IB_HCA`: a list of `device[:port]`. A leading `^` excludes the listed ports. Each name is a prefix,
/// unless the list begins with `=`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HcaList(String);

impl HcaList {
    pub fn allows(&self, device: &str, port: u8) -> bool {
        let strip = |text, mark| str::strip_prefix(text, mark).map_or((text, false), |rest| (rest, true));
        let (list, excludes) = strip(&self.0, '^');
        let (list, is_exact) = strip(list, '=');
        let matches = |entry: &str| {
            let mut fields = entry.split(':');
            let name = fields.next().filter(|name| !name.is_empty());
            let is_named = name.is_some_and(|name| if is_exact { device == name } else { device.starts_with(name) });
            is_named && fields.next().is_none_or(|number| number.is_empty() || number.parse() == Ok(port))
        };
        list.split(',').any(matches) != excludes
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteDefaults {
    pub devices: Option<HcaList>,
    pub gid_index: Option<u8>,
    pub traffic_class: Option<u8>,
    pub service_level: Option<u8>,
    /// The variables whose values are not valid, as `NAME=value`.
    pub ignored: Vec<String>,
}

impl SiteDefaults {
    /// `variable` looks up an environment variable.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name| variable(name).filter(|value| !value.trim().is_empty());
        let mut ignored = Vec::new();
        let mut number = |name, max: u8| {
            // To NCCL, -1 means its own default.
            let text = variable(name).filter(|text| text.trim() != "-1")?;
            let hexadecimal = text.trim().strip_prefix("0x").map(|digits| u8::from_str_radix(digits, 16));
            let number = hexadecimal.unwrap_or_else(|| text.trim().parse()).ok().filter(|number| *number <= max);
            ignored.extend(number.is_none().then(|| format!("{name}={}", text.escape_debug())));
            number
        };
        let gid_index = number("NCCL_IB_GID_INDEX", u8::MAX);
        let traffic_class = number("NCCL_IB_TC", u8::MAX);
        let service_level = number("NCCL_IB_SL", 15);
        Self { devices: variable("NCCL_IB_HCA").map(HcaList), gid_index, traffic_class, service_level, ignored }
    }
}

/// The variables that are set, as `NAME=value`.
impl fmt::Display for SiteDefaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let devices = self.devices.as_ref().map(|list| format!("NCCL_IB_HCA={}", list.0.escape_debug()));
        let numbers = [("GID_INDEX", self.gid_index), ("TC", self.traffic_class), ("SL", self.service_level)];
        let numbers = numbers.into_iter().filter_map(|(name, value)| Some(format!("NCCL_IB_{name}={}", value?)));
        f.write_str(&Vec::from_iter(devices.into_iter().chain(numbers)).join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_selects_the_ports_that_it_selects_in_nccl() {
        let allowed = |list: &str| {
            let ports = [("mlx5_1", 1), ("mlx5_1", 2), ("mlx5_10", 1), ("irdma0", 1)];
            ports.map(|(device, port)| u8::from(HcaList(list.into()).allows(device, port)))
        };
        assert_eq!(allowed("mlx5"), [1, 1, 1, 0]);
        assert_eq!(allowed("mlx5_1:1"), [1, 0, 1, 0]);
        assert_eq!(allowed("=mlx5_1,irdma0:1:3"), [1, 1, 0, 1]);
        assert_eq!(allowed("^mlx5_1,"), [0, 0, 0, 1]);
        assert_eq!(allowed("^=mlx5_1:2"), [1, 0, 1, 1]);
    }

    #[test]
    fn values_that_are_not_valid_are_named_and_ignored() {
        let set =
            [("NCCL_IB_HCA", "=mlx5_0"), ("NCCL_IB_GID_INDEX", "-1"), ("NCCL_IB_TC", "0x6a"), ("NCCL_IB_SL", "16")];
        let site = SiteDefaults::read(|name| set.iter().find(|it| it.0 == name).map(|it| it.1.into()));
        assert_eq!(site.to_string(), "NCCL_IB_HCA==mlx5_0, NCCL_IB_TC=106");
        assert_eq!(site.ignored, ["NCCL_IB_SL=16"]);
        assert_eq!(SiteDefaults::read(|_| Some(String::new())), SiteDefaults::default());
    }
}
