use crate::structured_output::{GrammarCompiler, GrammarMatcher, GrammarSource};
use distkv_kv::name::Salt;
use rand::prelude::*;

use super::*;
use crate::toy::{self, EOS};

/// The definitions of rules, without those of terminals.
fn rules(source: &str, rivals: Chars) -> Vec<String> {
    to_lark(source, rivals).unwrap().lines().filter(|line| !line.starts_with('G')).map(String::from).collect()
}

#[test]
fn converts_rules_classes_and_repetitions() {
    let grammar = "root ::= Item (\", \" Item){0,2} # a list\nItem ::= [^\\\"a-z\\]-]+ |\n  \"a\\nb\" . |";
    let expected =
        "form: G0\nG0: G1 (\", \" G1){0,2}\nG1: /[^\\x{22}\\x{61}-\\x{7a}\\x{5d}\\x{2d}]/+|\"a\\nb\" /(?s:.)/|\"\"\n";
    assert_eq!(to_lark(grammar, Chars::NONE).unwrap(), expected);
}

#[test]
fn the_strings_numbers_and_spaces_of_json_are_terminals() {
    let json = r#"
        root ::= "{" ws ( string ":" ws value ("," ws string ":" ws value)* )? "}" ws
        value ::= root | array | string | number | ("true" | "false" | "null") ws
        array ::= "[" ws ( value ("," ws value)* )? "]" ws
        string ::= "\"" ( [^"\\\x7F\x00-\x1F] | "\\" (["\\bfnrt] | "u" [0-9a-fA-F]{4}) )* "\"" ws
        number ::= ("-"? ([0-9] | [1-9] [0-9]{0,15})) ("." [0-9]+)? ([eE] [-+]? [0-9] [1-9]{0,15})? ws
        ws ::= | " " | "\n" [ \t]{0,20}
    "#;
    let rules = rules(json, Chars::NONE);
    assert!(rules.len() == 4 && rules.iter().all(|rule| !rule.contains('/')), "{rules:?}");
}

#[test]
fn a_part_that_could_take_what_follows_it_or_a_rival_is_split() {
    assert_eq!(rules(r#"root ::= [a-z]+ | "(" root ")""#, Chars::NONE)[1], r#"g0: "(" g0 ")"|G1"#);
    assert!(rules(r#"root ::= [a-z]+ | "(" root "s""#, Chars::NONE)[1].ends_with("/+"));
    assert!(rules("root ::= [^x]+", Chars::of(['<']))[1].ends_with("/+"));
    assert_eq!(rules("root ::= [a-z]+", Chars::of(['<'])), ["form: G0"]);
}

#[test]
fn long_chains_of_rules_need_no_stack() {
    let chain: String = (0..10_000).map(|i| format!("r{i} ::= \"a\" r{}\n", i + 1)).collect();
    assert!(to_lark(&format!("root ::= r0\n{chain}r10000 ::= \"b\""), Chars::NONE).is_ok());
}

const WORDS: [&str; 3] = ["ab", "abc", "ca"];

fn random_expression(random: &mut StdRng, depth: u32, rules: &[&str]) -> String {
    let mut inner = || random_expression(&mut StdRng::from_rng(random), depth.saturating_sub(1), rules);
    let (a, b) = if depth == 0 { Default::default() } else { (inner(), inner()) };
    match random.random_range(if depth == 0 { 0..3 } else { 1..8 }) {
        0 | 1 => match random.random_ratio(1, 4) {
            true => format!("{:?}", WORDS.choose(random).unwrap()),
            false => ["\"a\"", "\"b\"", "\"c\"", "\"d\"", "[ab]", "[c-d]"].choose(random).unwrap().to_string(),
        },
        2 => rules.choose(random).unwrap().to_string(),
        3 | 4 => format!("{a} {b}"),
        5 => format!("({a} | {b})"),
        _ => format!("({a}){}", ["*", "+", "?", "{2}", "{1,3}"].choose(random).unwrap()),
    }
}

/// Asserts that both matchers allow the same texts of up to `length` characters.
fn assert_same_language(mut matchers: [GrammarMatcher; 2], letters: &[u32], length: usize, grammar: &str) {
    let [plain, merged] = matchers.each_mut().map(|matcher| matcher.next_token_mask().unwrap());
    assert_eq!(plain.allows(EOS), merged.allows(EOS), "{grammar}");
    for &letter in letters {
        assert_eq!(plain.allows(letter), merged.allows(letter), "{grammar}");
        if plain.allows(letter) && length > 1 {
            let mut next = matchers.clone();
            next.iter_mut().for_each(|matcher| matcher.accept(letter).unwrap());
            assert_same_language(next, letters, length - 1, grammar);
        }
    }
}

/// With single characters as its only terminals, the lexer cannot go wrong. That grammar is the oracle.
fn compare_random_grammars(count: u64, length: usize) {
    let (tokenizer, text) = toy::open(None);
    let mut merging = 0;
    let letters = ["a", "b", "c", "d"].map(|letter| tokenizer.encode(letter, false).unwrap()[0]);
    let matcher = |text: &GrammarCompiler, rules: &str| {
        text.compile(GrammarSource::Text(&format!("start: form\n{rules}")), Salt::NONE).unwrap().matcher().unwrap()
    };
    for seed in 0..count {
        let random = &mut StdRng::seed_from_u64(seed);
        let [recursive, other] = [(); 2].map(|()| random_expression(random, 2, &["root", "word"]));
        let [base, word] = [&["word"], &["\"a\""]].map(|rules| random_expression(random, 2, rules));
        let grammar = format!("root ::= {base} | {recursive} root {other}\nword ::= {word}");
        let spelled = WORDS.iter().fold(grammar.clone(), |grammar, word| {
            grammar.replace(&format!("{word:?}"), &String::from_iter(word.chars().map(|c| format!("[{c}]"))))
        });
        let [plain, merged] = [to_lark(&spelled, Chars::ALL).unwrap(), to_lark(&grammar, Chars::NONE).unwrap()];
        assert!(!plain.contains('G'));
        merging += u64::from(merged.contains('G'));
        assert_same_language([matcher(&text, &plain), matcher(&text, &merged)], &letters, length, &grammar);
    }
    assert!(merging > count / 5, "only {merging} grammars have terminals");
}

#[test]
fn terminals_do_not_change_the_language() {
    compare_random_grammars(150, 5);
}

#[test]
fn invalid_grammars_report_the_cause() {
    for (grammar, error) in [
        ("a ::= \"x\"", "the grammar has no rule \"root\""),
        ("root ::= b", "rule \"root\": the grammar refers to the undefined rule \"b\""),
        ("root ::= .\nroot ::= .", "the grammar defines the rule \"root\" twice"),
        ("root ::= \"x", "line 1: a literal or character class is missing its closing \""),
        ("root ::= [", "line 1: a literal or character class is missing its closing ]"),
        ("root ::= (.", "rule \"root\": a group is missing its closing )"),
        ("root ::= .)", "rule \"root\": a ) closes no group"),
        (". root ::= .", "expected the name of a rule, and ::="),
        ("root ::= []", "line 1: the grammar has an empty character class"),
        ("root ::= .{3,2}", "line 1: the grammar has an invalid repetition count {3,2}"),
        ("root ::= \"\\xzz\"", "line 1: the grammar has an invalid escape \\xzz"),
        ("root := \"x\"", "line 1: expected ::="),
        ("# x\nroot ::= \"x\"\n;", "line 3: the grammar has an unexpected character ';'"),
        (
            &format!("root ::= {}", "(".repeat(9000)),
            "rule \"root\": the grammar nests more than 28 levels of parentheses",
        ),
    ] {
        assert_eq!(to_lark(grammar, Chars::NONE).unwrap_err(), error.into(), "{grammar}");
    }
}

mod long {
    #[test]
    fn terminals_do_not_change_the_language() {
        super::compare_random_grammars(5000, 7);
    }
}
