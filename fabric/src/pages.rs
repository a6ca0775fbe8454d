//! Detects whether huge pages are available and, if not, why.

use std::fmt;
use std::fs;
use std::path::Path;

use crate::Unusable;

/// Size of a huge page in bytes.
pub const HUGE_PAGE: usize = 2 << 20;

/// The kind of pages that back a [`Memory`](crate::Memory).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pages {
    /// 2 MiB huge pages from the administrator's pool (`vm.nr_hugepages`), all faulted in at allocation.
    Reserved,
    /// Transparent huge pages: 2 MiB if the kernel has one free at the first access, otherwise base pages.
    Transparent,
    /// Base pages, usually 4 KiB.
    Base {
        /// The reason that huge pages were not used.
        reason: String,
    },
}

impl fmt::Display for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reserved => f.write_str("reserved pages of 2 MiB"),
            Self::Transparent => f.write_str("transparent pages of 2 MiB, where the kernel finds them"),
            Self::Base { reason } => {
                write!(f, "pages of {} KiB ({reason})", rustix::param::page_size() >> 10)
            }
        }
    }
}

/// The sysfs directory with the huge page settings.
pub(crate) const SYSFS_MM: &str = "/sys/kernel/mm";

/// Rounds `len` up to whole huge pages. Fails if too few reserved pages are free, or if rounding would waste more than
/// an eighth of `len`.
pub(crate) fn reserved(mm: &Path, len: usize) -> Result<usize, Unusable> {
    if len < HUGE_PAGE {
        return Err("the allocation is smaller than a huge page".into());
    }
    let whole = len.checked_next_multiple_of(HUGE_PAGE).ok_or("the allocation is larger than all memory")?;
    if whole - len > len / 8 {
        return Err("rounding up to huge pages would waste more than an eighth".into());
    }
    let count = |name: &str| -> Option<usize> {
        let path = mm.join("hugepages/hugepages-2048kB").join(name);
        fs::read_to_string(path).ok()?.trim().parse().ok()
    };
    let Some(free) = count("free_hugepages") else { return Err("this kernel has no 2 MiB huge pages".into()) };
    // The free count includes huge pages that other mappings have reserved but not touched. Overcommit allows surplus
    // huge pages beyond the reserved pool.
    let committed = count("resv_hugepages").unwrap_or(0);
    let overcommit =
        count("nr_overcommit_hugepages").unwrap_or(0).saturating_sub(count("surplus_hugepages").unwrap_or(0));
    let needed = whole / HUGE_PAGE;
    match free.saturating_sub(committed) + overcommit {
        0 if count("nr_hugepages") == Some(0) => Err("no huge pages are reserved: vm.nr_hugepages is 0".into()),
        available if available < needed => {
            Err(Unusable(format!("{needed} huge pages are needed, but only {available} are free")))
        }
        _ => Ok(whole),
    }
}

/// Checks that transparent huge pages are enabled for shared memory.
pub(crate) fn transparent(mm: &Path) -> Result<(), Unusable> {
    let path = mm.join("transparent_hugepage/shmem_enabled");
    let Ok(text) = fs::read_to_string(&path) else { return Err("this kernel has no transparent huge pages".into()) };
    match text.split_once('[').and_then(|(_, rest)| rest.split_once(']')) {
        Some((word @ ("never" | "deny"), _)) => {
            Err(Unusable(format!("transparent huge pages are off: shmem_enabled is {word}")))
        }
        _ => Ok(()),
    }
}

/// Returns true if, according to `smaps`, the mapping that contains `address` has a huge page.
pub(crate) fn has_huge_page(smaps: &str, address: usize) -> bool {
    let mut here = false;
    for line in smaps.lines() {
        let range = line.split_once(' ').and_then(|(range, _)| range.split_once('-'));
        if let Some((from, to)) = range
            && let (Ok(from), Ok(to)) = (usize::from_str_radix(from, 16), usize::from_str_radix(to, 16))
        {
            here = (from..to).contains(&address);
        } else if here && let Some(rest) = line.strip_prefix("ShmemPmdMapped:") {
            return !rest.trim_start().starts_with("0 ");
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a fake `/sys/kernel/mm` with these huge page counts and this `shmem_enabled` setting.
    fn kernel(counts: &[(&str, usize)], shmem: Option<&str>) -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let pages = folder.path().join("hugepages/hugepages-2048kB");
        let transparent = folder.path().join("transparent_hugepage");
        if !counts.is_empty() {
            fs::create_dir_all(&pages).expect("create a directory");
        }
        for (name, count) in counts {
            fs::write(pages.join(name), format!("{count}\n")).expect("write a file");
        }
        if let Some(shmem) = shmem {
            fs::create_dir_all(&transparent).expect("create a directory");
            fs::write(transparent.join("shmem_enabled"), shmem).expect("write a file");
        }
        folder
    }

    const MIB: usize = 1 << 20;

    #[test]
    fn reserved_pages_are_used_if_free_and_not_wasted() {
        let kernel = kernel(&[("nr_hugepages", 9), ("free_hugepages", 8), ("resv_hugepages", 2)], None);
        let asked = |len| reserved(kernel.path(), len);
        assert_eq!((asked(2 * MIB), asked(12 * MIB)), (Ok(2 * MIB), Ok(12 * MIB)));
        assert_eq!(asked(9 * MIB), Ok(10 * MIB), "wasting a ninth is accepted");
        assert!(asked(7 * MIB).is_err_and(|e| e.to_string().contains("would waste")), "wasting a seventh is rejected");
        assert!(asked(2 * MIB - 1).is_err_and(|e| e.to_string().contains("smaller")));
        assert_eq!(asked(14 * MIB), Err("7 huge pages are needed, but only 6 are free".into()));
        assert!(asked(usize::MAX - 5).is_err_and(|e| e.to_string().contains("larger than all memory")));
    }

    #[test]
    fn overcommit_pages_count_as_available() {
        let none = [("nr_hugepages", 0), ("free_hugepages", 0), ("nr_overcommit_hugepages", 0)];
        assert!(
            reserved(kernel(&none, None).path(), 2 * MIB)
                .is_err_and(|e| e.to_string().contains("vm.nr_hugepages is 0"))
        );
        let overcommit =
            [("nr_hugepages", 3), ("free_hugepages", 0), ("nr_overcommit_hugepages", 4), ("surplus_hugepages", 3)];
        let kernel = kernel(&overcommit, None);
        assert_eq!(reserved(kernel.path(), 2 * MIB), Ok(2 * MIB));
        assert!(
            reserved(kernel.path(), 4 * MIB)
                .is_err_and(|e| e.to_string().contains("2 huge pages are needed, but only 1"))
        );
        assert!(reserved(Path::new("/nonexistent"), 2 * MIB).is_err_and(|e| e.to_string().contains("this kernel")));
    }

    #[test]
    fn transparent_pages_follow_shmem_enabled() {
        let check = |text: &str| transparent(kernel(&[], Some(text)).path());
        for word in
            ["[always] within_size advise never deny force", "always within_size [advise] never", "[within_size]"]
        {
            assert_eq!(check(word), Ok(()), "{word}");
        }
        assert!(check("always [never] deny").is_err_and(|e| e.to_string().contains("shmem_enabled is never")));
        assert!(check("never [deny]").is_err_and(|e| e.to_string().contains("shmem_enabled is deny")));
        assert!(
            transparent(Path::new("/nonexistent")).is_err_and(|e| e.to_string().contains("no transparent huge pages"))
        );
    }

    #[test]
    fn huge_pages_are_detected_in_smaps() {
        let smaps = "7f0000000000-7f0000400000 rw-s 00000000 00:01 7 /memfd:distkv (deleted)\n\
                     Size:               4096 kB\nShmemPmdMapped:     2048 kB\nVmFlags: rd wr\n\
                     7f0000400000-7f0000800000 rw-s 00000000 00:01 8 /memfd:distkv (deleted)\n\
                     ShmemPmdMapped:        0 kB\n";
        assert!(has_huge_page(smaps, 0x7f00_0000_0000) && has_huge_page(smaps, 0x7f00_003f_ffff));
        assert!(!has_huge_page(smaps, 0x7f00_0040_0000) && !has_huge_page(smaps, 0x7f00_0080_0000));
    }

    #[test]
    fn pages_display() {
        let usual = Pages::Base { reason: "none are reserved".into() }.to_string();
        assert!(usual.starts_with("pages of ") && usual.ends_with(" KiB (none are reserved)"), "{usual}");
        assert_eq!(Pages::Reserved.to_string(), "reserved pages of 2 MiB");
    }
}
