// Vercel's AI SDK, as web applications use it, against a running server.
import assert from "node:assert/strict";
import { test } from "node:test";

import { createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI } from "@ai-sdk/openai";
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { generateText, isStepCount, Output, streamText, tool } from "ai";
import { z } from "zod";

import { key as apiKey, model as name, Harbour, Tide, url } from "./common.js";

const baseURL = `${url}/v1`;
const chat = createOpenAICompatible({
    name: "distkv",
    baseURL,
    apiKey,
    includeUsage: true,
    supportsStructuredOutputs: true,
})(name);
const responses = createOpenAI({ baseURL, apiKey })(name);
const messages = createAnthropic({ baseURL, apiKey })(name);
const common = { maxRetries: 0, maxOutputTokens: 1500, temperature: 0 };

for (const [api, model] of Object.entries({ chat, responses })) {
    test(`${api}: generateText gives an object as its schema says`, async () => {
        const { output, finishReason, usage } = await generateText({
            ...common,
            model,
            output: Output.object({ schema: Harbour }),
            prompt: "Describe a harbour.",
        });
        Harbour.parse(output);
        assert.equal(finishReason, "stop");
        assert.ok(usage.outputTokens > 10);
    });
}

test("chat: streamText gives more and more of it", async () => {
    const output = Output.object({ schema: Harbour });
    const result = streamText({ ...common, model: chat, output, prompt: "Describe a harbour." });
    const parts = await Array.fromAsync(result.partialOutputStream);
    Harbour.parse(await result.output);
    assert.ok(parts.length > 1);
});

/** Streams a call of a tool, and the answer after it. */
async function callAndGoOn(model, providerOptions) {
    const asked = [];
    const tide = tool({
        description: "The height of the tide",
        inputSchema: Tide,
        execute: async (input) => {
            asked.push(input);
            return { metres: 5 };
        },
    });
    const result = streamText({
        ...common,
        model,
        providerOptions,
        tools: { tide },
        prompt: "How high is the tide?",
        maxOutputTokens: 200,
        stopWhen: isStepCount(2),
        prepareStep: ({ stepNumber }) => ({
            toolChoice: stepNumber === 0 ? { type: "tool", toolName: "tide" } : "none",
        }),
        onError: () => {},
    });
    const kinds = new Set();
    for await (const part of result.fullStream) {
        if (part.type === "error") throw part.error;
        kinds.add(part.type);
    }
    const [first, second] = await result.steps;
    assert.equal(first.finishReason, "tool-calls");
    assert.equal(asked.length, 1);
    Tide.parse(asked[0]);
    assert.ok(kinds.has("tool-input-delta"));
    assert.deepEqual(first.toolResults[0].output, { metres: 5 });
    assert.ok(["stop", "length"].includes(second.finishReason));
}

test("chat: streamText calls a tool and goes on with what it gave", () => callAndGoOn(chat));

test("messages: streamText calls a tool and goes on with what it gave", () => callAndGoOn(messages));

test("responses: streamText calls a tool and goes on, with nothing stored", () =>
    callAndGoOn(responses, { openai: { store: false } }));

// By default the SDK sends an `item_reference` for each item that it received.
test("responses: the same with stored items", () => callAndGoOn(responses));

// Zod writes `propertyNames` that allow every name, and formats of its own beside a
// pattern.
for (const [type, value] of Object.entries({
    record: z.record(z.string(), z.boolean()),
    startsWith: z.string().startsWith("ab").max(6),
})) {
    test(`chat: an object keeps to zod's ${type}`, async () => {
        const schema = z.object({ value });
        // Nothing ends a record but the model, and a small one may go on too long.
        const cut = ({ finishReason }) => assert.equal(finishReason, "length");
        const output = Output.object({ schema });
        const answer = generateText({ ...common, model: chat, output, prompt: "Give an example.", maxOutputTokens: 60 });
        await answer.then((result) => (result.finishReason === "stop" ? schema.parse(result.output) : cut(result)), cut);
    });
}

test("chat: generateText is told of an error by its field", async () => {
    await assert.rejects(generateText({ ...common, model: chat, prompt: "Hello", topP: 7 }), (error) => {
        assert.equal(error.statusCode, 400);
        assert.equal(error.data.error.param, "top_p");
        return true;
    });
});
