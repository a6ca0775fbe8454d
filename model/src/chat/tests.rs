use serde_json::{Value, json};

use super::*;

fn golden() -> Value {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/chat.json");
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

#[test]
fn renders_as_transformers_does() {
    let golden = golden();
    let special = golden["special"].as_object().unwrap();
    let cases = golden["cases"].as_array().unwrap();
    assert!(cases.len() >= 36);
    for case in cases {
        let (template, chat) = (case["template"].as_str().unwrap(), case["chat"].as_str().unwrap());
        let source = golden["templates"][template].as_str().unwrap();
        let messages = golden["chats"][chat].as_array().unwrap();
        let tools = case["tools"].as_bool().unwrap().then(|| golden["tools"].as_array().unwrap().as_slice());
        let rendered = ChatTemplate::new(template, source, special.clone()).unwrap().render(messages, tools, true);
        match case.get("error") {
            Some(error) => {
                let message = rendered.unwrap_err().to_string();
                assert_eq!(message, format!("chat template: {}", error.as_str().unwrap()));
            }
            None => assert_eq!(rendered.unwrap(), case["text"].as_str().unwrap(), "{template} of {chat}"),
        }
    }
}

#[test]
fn syntax_errors_report_the_line() {
    let error = ChatTemplate::new("chat_template.jinja", "a\n{% for %}", Map::new()).err().unwrap().to_string();
    assert!(error.starts_with("chat_template.jinja: cannot parse the chat template"), "{error}");
    assert!(error.contains("line 2"), "{error}");
}

#[test]
fn templates_are_found_where_transformers_looks() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    let render = |tools: Option<&[Value]>| {
        let template = ChatTemplate::open(path).unwrap().unwrap();
        template.render(&[], tools, false).unwrap()
    };
    assert!(ChatTemplate::open(path).unwrap().is_none());

    let config = json!({
        "bos_token": {"content": "<s>"},
        "chat_template": [
            {"name": "default", "template": "default {{ bos_token }}"},
            {"name": "tool_use", "template": "tools"},
            {"name": "rag", "template": "{% broken"}
        ]
    });
    std::fs::write(path.join("tokenizer_config.json"), config.to_string()).unwrap();
    assert_eq!(render(None), "default <s>");
    assert_eq!(render(Some(&[])), "tools");

    std::fs::write(path.join("chat_template.json"), json!({"chat_template": "json"}).to_string()).unwrap();
    assert_eq!(render(Some(&[])), "json");
    std::fs::write(path.join("chat_template.jinja"), "jinja {{ bos_token }}").unwrap();
    assert_eq!(render(None), "jinja <s>");
}

#[test]
fn extra_variables_reach_the_template() {
    let template = ChatTemplate::new("t", "{{ 'thinks' if enable_thinking else 'does not' }}", Map::new()).unwrap();
    let variables = json!({"enable_thinking": true});
    assert_eq!(template.render(&[], None, true).unwrap(), "does not");
    assert_eq!(template.render_with(&[], None, true, variables.as_object().unwrap()).unwrap(), "thinks");
}

#[test]
fn strftime_now_is_available() {
    let template = ChatTemplate::new("t", "{{ strftime_now('%Y') }}", Map::new()).unwrap();
    let year: u32 = template.render(&[], None, true).unwrap().parse().unwrap();
    assert!((2025..2200).contains(&year));
}

#[test]
fn runaway_templates_run_out_of_fuel() {
    let source = "{% for a in range(9999) %}{% for b in range(9999) %}{% for c in range(9999) %}{% endfor %}{% endfor %}{% endfor %}";
    let error = ChatTemplate::new("t", source, Map::new()).unwrap().render(&[], None, true).unwrap_err();
    assert!(error.to_string().contains("fuel"), "{error}");
}

#[test]
fn values_behave_as_in_python() {
    let render = |template: &str| {
        let variables = json!({"map": {"a": [1, true, null]}, "text": "a=b=c"});
        ChatTemplate::new("t", template, Map::new())
            .and_then(|t| t.render_with(&[], None, true, variables.as_object().unwrap()))
            .unwrap_or_else(|error| panic!("{template}: {error}"))
    };
    // The expected strings come from Jinja2.
    for (template, text) in [
        (
            "{{ none is iterable }} {{ 5 is iterable }} {{ 'a' is iterable }} {{ missing is iterable }}",
            "False False True True",
        ),
        ("{{ map | string }}", "{'a': [1, True, None]}"),
        ("{{ map ~ '!' ~ true ~ none ~ 1.0 }}", "{'a': [1, True, None]}!TrueNone1.0"),
        ("{{ 'x' + map.a[0] ~ 'y' }}", "x1y"),
        ("{{ 'a' if true ~ '' == 'True' else 'b' }}", "a"),
        ("{{ '%s is %d, %.2f%%' % ('pi', 3, 3.14159) }}{{ '<%s>' % text }}", "pi is 3, 3.14%<a=b=c>"),
        ("{{ text.rsplit('=', 1) }}", "['a=b', 'c']"),
        (
            "{{ text.partition('=') }}{{ text.rpartition('=') }}{{ text.partition('x') }}",
            "('a', '=', 'b=c')('a=b', '=', 'c')('a=b=c', '', '')",
        ),
        ("{{ text.partition('=')[2] }}", "b=c"),
        ("{{ missing | length }} {{ missing | count }} {{ map | length }} {{ text | length }}", "0 0 1 5"),
    ] {
        assert_eq!(render(template), text, "{template}");
    }
}

#[test]
fn a_template_that_reads_only_parts_is_given_parts() {
    let source = "{% for m in messages %}{% for part in m.content %}{{ part.text }}{% endfor %};{% endfor %}";
    let messages = vec![json!({"role": "user", "content": "a"}), json!({"role": "assistant", "content": "b"})];
    let template = ChatTemplate::new("test", source, Map::new()).unwrap();
    assert_eq!(template.text(&Chat { messages, ..Chat::default() }).unwrap(), "a;b;");
}
