//! A cache that other hosts, users and programs write to.

use std::fs::{self, File};
use std::io::Write;

use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::common::cluster::until;

/// A download on host `number`, whose locks no other host sees. On every third host, locking fails.
fn host(setup: &Setup, number: usize) -> Command {
    let library = setup.home.path().join("broken_flock.so");
    if !library.exists() {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/hub/broken_flock.c");
        stdout(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library));
    }
    let mut command = setup.download();
    command.env("LD_PRELOAD", library).envs((number % 3 == 1).then_some(("FLOCK_FAILS", "1")));
    command.stderr(File::create(setup.home.path().join(format!("{number}.log"))).unwrap());
    command
}

fn log(setup: &Setup, number: usize) -> String {
    fs::read_to_string(setup.home.path().join(format!("{number}.log"))).unwrap()
}

fn assert_cache_equals_hub(setup: &Setup) {
    let needed = ["config.json", "generation_config.json", WEIGHTS, "tokenizer.json", "tokenizer_config.json"];
    for name in needed {
        assert!(fs::read(setup.cached(name)).unwrap() == setup.hub.state().files[name], "{name} differs");
    }
    assert_eq!(fs::read_dir(setup.repository().join("blobs")).unwrap().count(), needed.len());
}

#[test]
fn eight_hosts_without_locks_download_at_once_and_two_are_killed() {
    let setup = Setup::new(model());
    setup.hub.state().stall_at = Some(3000);
    let commands: Vec<_> = (0..8).map(|number| host(&setup, number)).collect();
    let mut hosts: Vec<_> = commands.into_iter().map(|mut command| command.spawn().unwrap()).enumerate().collect();
    let blob = setup.weights_blob().display().to_string();
    // Each writer adds 3,000 bytes to the file of the previous one, and is then killed.
    for bytes in [3000, 6000] {
        let is_writer = |(_, host): &(usize, Child)| {
            let links = fs::read_dir(format!("/proc/{}/fd", host.id())).unwrap().flatten().map(|link| link.path());
            links.filter(|link| is_open_for_writing(link)).any(|link| {
                let name = fs::read_link(&link).unwrap_or_default().display().to_string();
                name.starts_with(&blob) && fs::metadata(link).is_ok_and(|file| file.len() >= bytes)
            })
        };
        let mut writer = None;
        until("a host writes the weights", || {
            writer = hosts.iter().position(is_writer);
            writer.is_some()
        });
        let (_, mut victim) = hosts.remove(writer.unwrap());
        victim.kill().unwrap();
        victim.wait().unwrap();
    }
    setup.hub.state().stall_at = None;
    for (number, mut host) in hosts {
        assert!(host.wait().unwrap().success(), "{}", log(&setup, number));
    }
    assert_cache_equals_hub(&setup);
    assert!(setup.hub.offsets(WEIGHTS).iter().any(|&offset| offset >= 6000), "the download did not resume");
}

/// The mode of a link in `/proc/PID/fd` shows how the file was opened.
fn is_open_for_writing(link: &Path) -> bool {
    link.symlink_metadata().is_ok_and(|link| !link.permissions().readonly())
}

#[test]
fn a_suspended_host_with_corrupt_data_cannot_change_the_published_file() {
    let setup = Setup::new(model());
    setup.hub.state().corrupts_weights = true;
    let mut suspended = setup.stalled_download(host(&setup, 0), 3000);
    kill_process(Pid::from_child(&suspended), Signal::STOP).unwrap();
    let stat = format!("/proc/{}/stat", suspended.id());
    until("the host is suspended", || fs::read_to_string(&stat).unwrap().contains(") T "));
    setup.hub.state().corrupts_weights = false;
    setup.hub.state().stall_at = None;
    let status = host(&setup, 1).status().unwrap();
    kill_process(Pid::from_child(&suspended), Signal::CONT).unwrap();
    assert!(status.success(), "{}", log(&setup, 1));
    assert!(!suspended.wait().unwrap().success() && log(&setup, 0).contains("does not match its hash"));
    assert_cache_equals_hub(&setup);
}

#[test]
fn a_client_that_still_appends_to_its_partial_file_cannot_change_the_published_file() {
    let setup = Setup::new(model());
    fs::create_dir_all(setup.repository().join("blobs")).unwrap();
    let mut other = File::create(setup.weights_blob().with_extension("incomplete")).unwrap();
    other.write_all(&setup.hub.state().files[WEIGHTS][..100]).unwrap();
    stdout(&mut setup.download());
    other.write_all(&[0xff; 100]).unwrap();
    assert_eq!(setup.hub.offsets(WEIGHTS), [100]);
    assert_cache_equals_hub(&setup);
}

#[test]
fn a_lock_that_cannot_be_opened_does_not_stop_a_download() {
    let setup = Setup::new(model());
    fs::create_dir(setup.home.path().join("hub")).unwrap();
    fs::write(setup.home.path().join("hub/.locks"), "").unwrap();
    stdout(&mut setup.download());
    assert_cache_equals_hub(&setup);
}

#[test]
fn a_cache_that_another_program_filled_in_part_is_completed() {
    let mut files = model();
    let template = "chat_template.jinja";
    files.insert(template.into(), "{{ messages[0].content }}".into());
    for has_listing in [false, true] {
        let setup = Setup::new(files.clone());
        stdout(&mut setup.download());
        fs::remove_file(setup.cached(template).canonicalize().unwrap()).unwrap();
        let trees = setup.repository().join("trees");
        fs::remove_dir_all(&trees).unwrap();
        if has_listing {
            let entry = |(path, bytes): (&String, &Vec<u8>)| match mock::id(path, bytes) {
                id if id.len() == 40 => (path.clone(), json!({"size": bytes.len(), "blob_id": id})),
                id => (path.clone(), json!({"size": bytes.len(), "blob_id": COMMIT, "lfs_sha256": id})),
            };
            let tree = json!({"format_version": 1, "files": Value::from_iter(files.iter().map(entry))});
            fs::create_dir(&trees).unwrap();
            fs::write(trees.join(format!("{COMMIT}.json")), tree.to_string()).unwrap();
            assert_fails(setup.download().env("HF_HUB_OFFLINE", "1"), "or is incomplete there");
        }
        let mut offline = setup.command(&["generate", NAME, "-p", "a", "--max-tokens", "1", "--threads", "1"]);
        let output = offline.env("HF_HUB_OFFLINE", "1").output().unwrap();
        let warning = if has_listing { "lacks chat_template.jinja" } else { "cannot check that the cached model" };
        assert!(
            output.status.success() != has_listing && String::from_utf8_lossy(&output.stderr).contains(warning),
            "{output:?}"
        );
        drop(Server::start(setup.serve(NAME)));
        assert_eq!(fs::read(setup.cached(template)).unwrap(), files[template]);
        assert_eq!(setup.hub.offsets(WEIGHTS), [0]);
    }
}

#[test]
fn damaged_files_are_replaced_and_edited_settings_are_kept() {
    let setup = Setup::new(model());
    stdout(&mut setup.download());
    let weights = fs::read(setup.cached(WEIGHTS)).unwrap();
    let config = fs::read(setup.cached("config.json")).unwrap();
    for damaged in [weights.repeat(2), weights[..100].to_vec()] {
        fs::write(setup.cached(WEIGHTS), damaged).unwrap();
        assert_fails(setup.serve(NAME).env("HF_HUB_OFFLINE", "1"), "cannot replace the damaged model.safetensors");
        fs::write(setup.cached("tokenizer.json"), "{").unwrap();
        drop(Server::start(setup.serve(NAME)));
        assert_cache_equals_hub(&setup);
    }
    // Only the hash shows this damage. The second time, the snapshot has a copy instead of a link.
    for _ in 0..2 {
        fs::write(setup.cached(WEIGHTS), vec![0; weights.len()]).unwrap();
        stdout(&mut setup.download());
        assert_cache_equals_hub(&setup);
        fs::remove_file(setup.cached(WEIGHTS)).unwrap();
    }
    let edited = ["\u{feff}".as_bytes(), &config, b"\r\n"].concat();
    fs::write(setup.cached("config.json"), &edited).unwrap();
    let output = setup.download().output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("config.json differs from the published file"));
    assert_eq!(fs::read(setup.cached("config.json")).unwrap(), edited);
}

#[test]
fn a_tag_means_the_same_whatever_is_cached() {
    let models = ["mtp-t-F32", "t-F32", "t-Q8_0", "t-UD-Q8_0"];
    let name = |model: &str, part: usize| format!("{model}-0000{part}-of-00002.gguf");
    let parts = models.iter().flat_map(|model| [name(model, 1), name(model, 2)].into_iter().zip(gguf("llama")));
    let setup = Setup::new(parts.collect());
    let download = |tag: &str| setup.command(&["model", "download", &format!("{NAME}:{tag}")]);
    for model in ["mtp-t-F32", "t-UD-Q8_0"] {
        stdout(&mut download(&name(model, 1)));
    }
    assert_eq!(Path::new(stdout(&mut download("F32")).trim()), setup.cached(&name("t-F32", 1)));
    assert_fails(&mut download("Q8_0"), "the candidates are t-Q8_0");
}
