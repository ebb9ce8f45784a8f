//! The variables for programs that have not asked for them: the jobs and notebooks of a whole site. What has
//! worked without the cache must go on working, so a program's own choices stay.

use super::files::APPTAINER;
use super::managed::NO_ENDPOINT;
use super::refusal::{NOWHERE, SAVED, is_refusing};
use super::{Change, NO_PROXY, TOOL_CACHES, Variable, bound, for_apptainer, trust};
use hfcache_gateway::is_mounted_url;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

/// Names the variables that were set for a program. Those that it starts inherit them, also if they have chosen
/// another cache, and then they are taken back.
pub(super) const MARK: &str = "HFCACHE_VARIABLES";
const CACHES: [&str; 4] =
    ["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "APPTAINERENV_HF_HUB_CACHE", "SINGULARITYENV_HF_HUB_CACHE"];
/// A program may have prepared data there.
const PLACES: [&str; 2] = ["HF_DATASETS_CACHE", "HF_ASSETS_CACHE"];
/// Job scripts often overwrite `APPTAINER_BIND`, but rarely these.
const MOUNTS: [&str; 2] = ["APPTAINER_MOUNT", "SINGULARITY_MOUNT"];

/// The environment with which a program is about to start.
pub(super) struct Inherited<'a> {
    variables: BTreeMap<String, String>,
    mount: &'a Path,
}

impl<'a> Inherited<'a> {
    pub(super) fn of_process(mount: &'a Path) -> Self {
        let text =
            |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
        Self { variables: std::env::vars_os().filter_map(text).collect(), mount }
    }

    fn get(&self, name: &str) -> Option<String> {
        self.variables.get(name).filter(|value| !value.is_empty()).cloned()
    }

    /// Whether a variable was set for an earlier step, and the program has not changed it since.
    fn is_ours(&self, name: &str) -> bool {
        let mount = self.mount.display();
        let fits = |value: String| {
            Path::new(&value).starts_with(self.mount)
                || value.ends_with(&format!("={mount}"))
                || is_mounted_url(&value)
                || is_refusing(&value)
                || value.starts_with(NO_ENDPOINT)
                || value.parse::<u64>().is_ok()
        };
        self.get(MARK).is_some_and(|set| set.split(' ').any(|one| one == name))
            && self.get(name).is_some_and(fits)
    }

    fn has_chosen(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !is_refusing(&value)) && !self.is_ours(name)
    }

    /// The variables for directories in which the program may have data or models of its own.
    fn chosen_places(&self) -> Vec<&'static str> {
        let is_outside =
            |name: &&str| self.get(name).is_some_and(|dir| !Path::new(&dir).starts_with(self.mount));
        let places = PLACES.into_iter().chain(TOOL_CACHES.into_iter().filter(is_outside));
        places.filter(|name| self.has_chosen(name)).collect()
    }

    /// Whether the program has called `hfcache env` by itself, and that has failed.
    pub(super) fn has_failed_itself(&self) -> bool {
        self.get("HF_ENDPOINT").is_some_and(|value| is_refusing(&value)) && !self.is_ours("HF_ENDPOINT")
    }

    /// Then it gets no variables. `HF_HOME` also holds the token, so it only counts if it `has_models`.
    pub(super) fn has_own_cache(&self, has_models: impl Fn(&Path) -> bool) -> bool {
        let is_other =
            |cache: &Path| [self.mount, Path::new(NOWHERE)].iter().all(|top| !cache.starts_with(top));
        let in_home = self.get("HF_HOME").map(|home| Path::new(&home).join("hub"));
        let is_asked_for = self.get("HF_HUB_CACHE").is_some() && !self.is_ours("HF_HUB_CACHE");
        CACHES.iter().any(|name| self.get(name).is_some_and(|cache| is_other(cache.as_ref())))
            || !is_asked_for && in_home.is_some_and(|cache| is_other(&cache) && has_models(&cache))
    }

    /// Removes what was set for an earlier step.
    pub(super) fn take_back(&self) -> Vec<Change> {
        self.variables
            .keys()
            .filter(|name| *name == MARK || self.is_ours(name))
            .map(|name| (name.clone(), None))
            .collect()
    }

    /// Replaces what was set for an earlier step by the variables of a failure.
    pub(super) fn refuse(&self, mut refusal: Vec<Change>) -> Vec<Change> {
        for chosen in self.chosen_places() {
            refusal.retain(|(name, _)| !name.ends_with(chosen));
        }
        let marked = refusal.iter().map(|(name, _)| name.as_str()).filter(|name| !name.starts_with(SAVED));
        let mark = marked.collect::<Vec<_>>().join(" ");
        refusal.push((MARK.to_owned(), Some(mark)));
        let mut all = self.take_back();
        all.retain(|(name, _)| refusal.iter().all(|(other, _)| other != name));
        all.extend(refusal);
        all
    }

    /// Adds to the usual variables what containers need, which must see these paths.
    pub(super) fn complete(&self, mut usual: Vec<Variable>, paths: &[&Path]) -> Vec<Change> {
        let chosen = self.chosen_places();
        usual.retain(|(name, _)| !chosen.contains(name));
        // These include values of the user, and do no harm without the cache.
        let stays = |name: &str| NO_PROXY.contains(&name) || trust::VARIABLES.contains(&name);
        let passed = chosen.into_iter().map(for_apptainer);
        let mut all: Vec<_> = passed.filter(|name| self.is_ours(name)).map(|name| (name, None)).collect();
        let mut marked = Vec::new();
        for (usual, value) in usual {
            let passed = Some(for_apptainer(usual)).filter(|name| !self.has_chosen(name));
            for name in passed.into_iter().chain([usual.to_owned()]) {
                if value.is_some() && !stays(usual) {
                    marked.push(name.clone());
                }
                all.push((name, value.clone()));
            }
        }
        // Such a variable has a line for each path, and Slurm can only set one.
        let binds = match paths.split_first() {
            Some((mount, others)) if !MOUNTS.iter().any(|name| self.has_chosen(name)) => {
                let mount = format!("type=bind,source={0},destination={0}", mount.display());
                all.extend(MOUNTS.map(|name| (name.to_owned(), Some(mount.clone()))));
                marked.extend(MOUNTS.map(str::to_owned));
                others
            }
            _ => paths,
        };
        if !binds.is_empty() {
            let names = [APPTAINER, "SINGULARITY_BIND"];
            let before = names.iter().find_map(|name| self.get(name));
            let after = binds.iter().fold(before, |before, path| Some(bound(path, before)));
            all.extend(names.map(|name| (name.to_owned(), after.clone())));
        }
        all.push((MARK.to_owned(), Some(marked.join(" "))));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::env::set;

    fn inherited(all: &[(&str, &str)]) -> Inherited<'static> {
        let variables = all.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Inherited { variables, mount: Path::new("/hf") }
    }

    #[test]
    fn a_program_keeps_its_own_cache() {
        let has_own = |all: &[_]| inherited(all).has_own_cache(|cache| cache == Path::new("/full/hub"));
        assert!(has_own(&[("HF_HUB_CACHE", "/hfx")]) && has_own(&[("SINGULARITYENV_HF_HUB_CACHE", "/x")]));
        assert!(has_own(&[("HF_HOME", "/full")]) && !has_own(&[("HF_HOME", "/empty")]));
        assert!(!has_own(&[("HF_HOME", "/full"), ("HF_HUB_CACHE", "/hf/hub")]), "it has used the one line");
        assert!(has_own(&[("HF_HOME", "/full"), ("HF_HUB_CACHE", "/hf/hub"), (MARK, "HF_HUB_CACHE")]));

        let step = inherited(&[(MARK, "A B"), ("A", "/hf/hub"), ("B", "/own"), ("C", "1")]);
        assert_eq!(step.take_back(), ["A", MARK].map(|name| (name.to_owned(), None)));
    }

    #[test]
    fn a_tool_only_keeps_a_cache_outside_of_the_mount() {
        let job = inherited(&[(TOOL_CACHES[0], "/own"), (TOOL_CACHES[1], "/hf/hub/.uid-1")]);
        assert_eq!(job.chosen_places(), [TOOL_CACHES[0]]);
    }

    #[test]
    fn the_other_choices_of_a_program_stay() {
        let usual = vec![set("HF_DATASETS_CACHE", "/hf/datasets"), set("no_proxy", "n1")];
        let after = |before: &[_]| {
            BTreeMap::from_iter(inherited(before).complete(usual.clone(), &[Path::new("/hf")]))
        };
        let own =
            after(&[("HF_DATASETS_CACHE", "/x"), ("APPTAINER_MOUNT", "m"), ("SINGULARITY_BIND", "/data")]);
        assert!(!own.contains_key("HF_DATASETS_CACHE") && !own.contains_key("APPTAINER_MOUNT"));
        assert_eq!((own[APPTAINER].as_deref(), own[MARK].as_deref()), (Some("/data,/hf"), Some("")));
        let again = after(&[("HF_DATASETS_CACHE", "/hf/old"), (MARK, "HF_DATASETS_CACHE")]);
        let marked = "APPTAINERENV_HF_DATASETS_CACHE HF_DATASETS_CACHE APPTAINER_MOUNT SINGULARITY_MOUNT";
        assert_eq!(again[MARK].as_deref(), Some(marked));
        let passed = "APPTAINERENV_HF_DATASETS_CACHE";
        let changed = after(&[("HF_DATASETS_CACHE", "/x"), (passed, "/hf/datasets"), (MARK, marked)]);
        assert!(!changed.contains_key("HF_DATASETS_CACHE") && changed[passed].is_none());
    }
}
