//! Verdicts on disk, so that only the first start pays for the checks.
//!
//! Each verdict is a file of its own that appears by rename, so any number of hosts may share a home without locks. Its
//! name covers the model of the GPU, the driver, the libraries, this build, the subject and the task. A failure counts
//! only for the GPU on which it happened, so that one faulty GPU does not slow down a whole cluster. A timing counts
//! only for processes with as many cores, because a launcher may bind a rank to one core, which all its threads share.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use distkv_cuda::driver::Properties;
use distkv_cuda::matrix_library;

use super::protocol::Task;
use super::rules::TIMED;
use super::{Subject, Verdict};

/// The beginnings of the file names of the libraries that verdicts depend on.
const LIBRARIES: [&str; 2] = ["libcuda.so", "libcublasLt.so"];

/// More cores than this make no difference to a timing.
const AMPLE_CORES: usize = 4;

pub struct Cache {
    /// The user's cache directory, and a temporary one for a home that cannot be written to.
    home: Option<PathBuf>,
    temporary: PathBuf,
    /// Has been fed everything but the task.
    hasher: blake3::Hasher,
    /// Identifies this one GPU.
    place: String,
    /// This process may run on this many, up to [`AMPLE_CORES`].
    cores: usize,
}

static BUILD: OnceLock<&str> = OnceLock::new();

/// Names the program's version and commit, so that the cached verdicts of other builds are not used.
pub fn set_build(name: &'static str) {
    BUILD.get_or_init(|| name);
}

/// The release and, if the program has [set](set_build) it, its commit.
pub fn build() -> &'static str {
    BUILD.get().unwrap_or(&env!("CARGO_PKG_VERSION"))
}

impl Cache {
    /// `more` is anything else that the verdicts depend on.
    pub fn open(gpu: &Properties, subject: &Subject, more: &str) -> distkv_compute::device::Result<Self> {
        // Loads cuBLASLt, so that it shows among the mapped files.
        matrix_library()?;
        let program = fs::metadata("/proc/self/exe").map(|file| (file.len(), file.mtime())).ok();
        let environment = serde_json::json!({
            "gpu": [&gpu.name, gpu.capability, gpu.multiprocessors, gpu.shared_memory],
            "driver": [gpu.driver, std::env::var("CUDA_FORCE_PTX_JIT").ok()],
            "libraries": mapped_libraries(&LIBRARIES),
            "program": [BUILD.get(), program],
            "subject": [subject, more],
        });
        let mut hasher = blake3::Hasher::new_derive_key("distkv gpu verdict v1");
        hasher.update(environment.to_string().as_bytes());
        let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let home = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
        Ok(Self {
            home: home.map(|cache| cache.join("distkv/gpu-checks")),
            temporary: std::env::temp_dir().join(format!("distkv-gpu-checks-{}", rustix::process::geteuid().as_raw())),
            hasher,
            place: fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default() + &gpu.pci,
            cores: std::thread::available_parallelism().map_or(1, |cores| cores.get().min(AMPLE_CORES)),
        })
    }

    /// The newest verdict, since a home that is now read-only may have an older one.
    pub fn get(&self, task: &Task) -> Option<Verdict> {
        let folders = self.home.iter().chain(Some(&self.temporary).filter(|folder| is_private(folder)));
        let read = |path: PathBuf| {
            let verdict: Verdict = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
            Some((fs::metadata(path).ok()?.modified().ok()?, verdict))
        };
        let newest = |name: String| {
            let found = folders.clone().filter_map(|folder| read(folder.join(&name)));
            found.max_by_key(|(time, _)| *time).map(|(_, verdict)| verdict)
        };
        newest(self.name(task, true)).or_else(|| newest(self.name(task, false)))
    }

    pub fn put(&self, task: &Task, verdict: &Verdict) {
        let stored = match verdict {
            Verdict::Inconclusive(_) | Verdict::TimedOut(_) => return,
            // A failure that stops the node is checked again, because the user will have changed something.
            Verdict::Failed(_) if task.is_required() => return self.forget(&self.name(task, false)),
            Verdict::Failed(_) => self.write(&self.name(task, true), verdict),
            Verdict::Passed(_) | Verdict::Slower(_) | Verdict::Unused => {
                // This replaces an earlier failure of this GPU.
                let overwritten = match self.get(task).is_some_and(|known| known != *verdict) {
                    true => self.write(&self.name(task, true), verdict),
                    false => Ok(()),
                };
                overwritten.and_then(|()| self.write(&self.name(task, false), verdict))
            }
        };
        static WARNED: std::sync::Once = std::sync::Once::new();
        if let Err(error) = stored {
            WARNED.call_once(
                || tracing::warn!(%error, "cannot cache the GPU checks, so every start runs them; set XDG_CACHE_HOME"),
            );
        }
    }

    fn name(&self, task: &Task, is_for_this_gpu: bool) -> String {
        let is_timed = matches!(task, Task::Check { feature, .. } if TIMED.has(*feature));
        let key = serde_json::json!([task, is_for_this_gpu.then_some(&self.place), is_timed.then_some(self.cores)])
            .to_string();
        let hash = self.hasher.clone().update(key.as_bytes()).finalize().to_hex();
        format!("{}-{}.json", task.name(), &hash[..32])
    }

    fn write(&self, name: &str, verdict: &Verdict) -> io::Result<()> {
        let write_in = |folder: &Path| {
            let mut file = tempfile::NamedTempFile::new_in(folder)?;
            file.write_all(&serde_json::to_vec(verdict)?)?;
            file.persist(folder.join(name)).map(drop).map_err(|failure| failure.error)
        };
        if self.home.as_ref().is_some_and(|home| fs::create_dir_all(home).and_then(|()| write_in(home)).is_ok()) {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.temporary)?;
        if !is_private(&self.temporary) {
            return Err(io::Error::other(format!("{} is not private to this user", self.temporary.display())));
        }
        write_in(&self.temporary)
    }

    fn forget(&self, name: &str) {
        for folder in self.home.iter().chain(Some(&self.temporary).filter(|folder| is_private(folder))) {
            // Usually there is no such file.
            let _ = fs::remove_file(folder.join(name));
        }
    }
}

/// Anyone can create a directory in the temporary one, and could plant verdicts there.
fn is_private(folder: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    fs::symlink_metadata(folder).is_ok_and(|it| it.is_dir() && it.uid() == user && it.mode() & 0o022 == 0)
}

/// The file name and size of each loaded library whose name begins with one of `names`. NVIDIA's file names have the
/// full version.
fn mapped_libraries(names: &[&str]) -> BTreeSet<(String, u64)> {
    let describe = |line: &str| {
        let path = Path::new(&line[line.find('/')?..]);
        let name = path.file_name()?.to_str().filter(|name| names.iter().any(|known| name.starts_with(known)))?;
        Some((name.to_owned(), fs::metadata(path).map_or(0, |file| file.len())))
    };
    fs::read_to_string("/proc/self/maps").unwrap_or_default().lines().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use distkv_cuda::{Feature, Features};

    use super::*;

    const TASK: Task = Task::Check { feature: Feature::Graphs, base: Features::NONE };

    fn cache(folder: &Path, place: &str) -> Cache {
        let home = Some(folder.join("home/cache"));
        let temporary = folder.join("temporary");
        Cache { home, temporary, hasher: blake3::Hasher::new(), place: place.into(), cores: 1 }
    }

    fn passed() -> Verdict {
        Verdict::Passed("fine".into())
    }

    #[test]
    fn a_pass_counts_for_all_gpus_of_a_kind_and_a_failure_for_one() {
        let folder = tempfile::tempdir().unwrap();
        let [faulty, healthy, new] = ["a", "b", "c"].map(|place| cache(folder.path(), place));
        let failed = Verdict::Failed("wrong".into());
        faulty.put(&TASK, &failed);
        assert_eq!(healthy.get(&TASK), None);
        healthy.put(&TASK, &passed());
        assert_eq!((faulty.get(&TASK), new.get(&TASK)), (Some(failed), Some(passed())));
        faulty.put(&TASK, &passed());
        assert_eq!(faulty.get(&TASK), Some(passed()));
        assert_eq!(new.get(&Task::Check { feature: Feature::Graphs, base: Features::BASIC }), None);
    }

    #[test]
    fn checks_that_stop_the_node_or_could_not_run_are_repeated() {
        let folder = tempfile::tempdir().unwrap();
        let kernels = Task::Check { feature: Feature::Kernels, base: Features::NONE };
        let cache = cache(folder.path(), "a");
        cache.put(&TASK, &Verdict::Inconclusive("no memory".into()));
        cache.put(&kernels, &passed());
        cache.put(&kernels, &Verdict::Failed("wrong".into()));
        assert_eq!((cache.get(&TASK), cache.get(&kernels)), (None, None));
    }

    #[test]
    fn a_damaged_file_is_no_verdict() {
        let folder = tempfile::tempdir().unwrap();
        let cache = cache(folder.path(), "a");
        cache.put(&TASK, &passed());
        fs::write(cache.home.as_ref().unwrap().join(cache.name(&TASK, false)), "{\"verd").unwrap();
        assert_eq!(cache.get(&TASK), None);
    }

    #[test]
    fn an_unwritable_home_falls_back_to_a_private_directory() {
        let folder = tempfile::tempdir().unwrap();
        // Unlike permissions, a file in the way also stops root.
        fs::write(folder.path().join("home"), "").unwrap();
        let cache = cache(folder.path(), "a");
        cache.put(&TASK, &passed());
        assert_eq!(cache.get(&TASK), Some(passed()));
        fs::set_permissions(&cache.temporary, fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(cache.get(&TASK), None);
    }
}
