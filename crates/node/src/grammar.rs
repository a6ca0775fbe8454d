//! Compiles the grammars of requests, a few at a time.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use distkv_error::Problem;
use distkv_kv::name::Salt;
use distkv_text::constraint::{Culprit, Form, derive};
use distkv_text::parser::ParserConfig;
use distkv_text::structured_output::{Bound, Constraint, GrammarSource, compilations};
use tokio::sync::Semaphore;

use crate::offload::{ClientWatch, for_client};
use crate::{NodeError, TextModel};

/// Further requests that must compile wait here. They hold no thread, and leave when their client does.
static TURNS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(compilations()));
/// A request gets a 429 if it has to wait for its turn for this long.
const WAIT: Duration = Duration::from_secs(60);

/// What the grammar of a request's whole output is made from.
pub enum Recipe {
    Parts(Option<Form>, ParserConfig),
    /// From another node.
    Text(Constraint),
}

impl Recipe {
    /// Finds the grammar in the cache of `salt`, or compiles it when its turn has come. The inner error is the grammar's.
    pub async fn constraint(
        self: Arc<Self>,
        text: Arc<dyn TextModel>,
        salt: Salt,
    ) -> Result<Result<Constraint, Problem>, NodeError> {
        let look_up = move |_: &ClientWatch| {
            let cached = self.with_source(&*text, |source| text.cached_grammar(source, salt).transpose());
            Ok(cached.transpose().ok_or((self, text)))
        };
        let (recipe, text) = match for_client(look_up).await? {
            Ok(cached) => return Ok(cached),
            Err(missed) => missed,
        };
        let overloaded = || NodeError::Overloaded("overloaded: too many grammars are being compiled".into());
        let turn = tokio::time::timeout(WAIT, TURNS.acquire()).await.map_err(|_| overloaded())?;
        for_client(move |_| {
            let _turn = turn;
            match recipe.compile(&*text, salt) {
                Err(problem) if problem == Bound::Busy.into() => Err(overloaded()),
                compiled => Ok(compiled),
            }
        })
        .await
    }

    pub fn compile(&self, text: &dyn TextModel, salt: Salt) -> Result<Constraint, Problem> {
        self.with_source(text, |source| text.compile(source, salt))
    }

    /// The keyword of a schema that has caused the `problem`, if there is one.
    pub fn culprit(&self, problem: &Problem) -> Option<Culprit> {
        let Self::Parts(output, config) = self else { return None };
        Culprit::find(output.as_ref(), config, problem)
    }

    fn with_source<T>(
        &self,
        text: &dyn TextModel,
        work: impl FnOnce(GrammarSource<'_>) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        match self {
            Self::Parts(output, config) => derive(output.as_ref(), config, &|marker| text.control_token(marker), work),
            Self::Text(given) => work(GrammarSource::Text(given.grammar())),
        }
    }
}

#[cfg(test)]
mod tests {
    use distkv_text::structured_output::GrammarCompiler;
    use distkv_text::tokenizer::Tokenizer;

    use super::*;
    use crate::ModelText;

    #[tokio::test]
    async fn only_a_grammar_that_is_not_cached_waits_for_a_turn() {
        let dir = tempfile::tempdir().unwrap();
        distkv_model::synth::write_tokenizer(dir.path(), 320).unwrap();
        let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
        let compiler = Arc::new(GrammarCompiler::new(tokenizer.clone(), 320, vec![257]));
        let text: Arc<dyn TextModel> = Arc::new(ModelText::new(tokenizer, None, compiler));
        let get = |grammar| Arc::new(Recipe::Text(Constraint::from_text(grammar))).constraint(text.clone(), Salt::NONE);
        get("start: /a/").await.unwrap().unwrap();
        let turns = TURNS.acquire_many(TURNS.available_permits() as u32).await;
        let mut new = Box::pin(get("start: /b/"));
        tokio::select! {
            biased;
            _ = &mut new => panic!("compiled without a turn"),
            cached = get("start: /a/") => assert!(cached.unwrap().is_ok()),
        }
        assert!(text.cached_grammar(GrammarSource::Text("start: /b/"), Salt::NONE).is_none());
        drop(turns);
        new.await.unwrap().unwrap();
    }
}
