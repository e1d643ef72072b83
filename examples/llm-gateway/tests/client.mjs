// Makes one call with a provider's JavaScript SDK at its defaults, as client.py does with Python's.
// It reads the call from its input, and prints each piece of text, or the denial, as a JSON line.
import { createRequire } from 'node:module';
import process from 'node:process';
import { json } from 'node:stream/consumers';

// The suite installs the SDKs outside this tree, and only `require` honours NODE_PATH.
const require = createRequire(import.meta.url);
const { Anthropic } = require('@anthropic-ai/sdk');
const { OpenAI } = require('openai');

const { url, headers, api, body } = await json(process.stdin);
const options = { apiKey: 'none', defaultHeaders: headers };
const openai = new OpenAI({ ...options, baseURL: `${url}/v1` });
const anthropic = new Anthropic({ ...options, baseURL: url });

function print(line) {
  console.log(JSON.stringify(line));
}

async function call() {
  if (api === 'chat' && body.stream) {
    for await (const chunk of await openai.chat.completions.create(body)) {
      print({ text: chunk.choices[0].delta.content ?? '' });
    }
  } else if (api === 'chat') {
    print({ text: (await openai.chat.completions.create(body)).choices[0].message.content });
  } else if (api === 'responses' && body.stream) {
    for await (const event of await openai.responses.create(body)) {
      print({ text: event.delta ?? '' });
    }
  } else if (api === 'responses') {
    print({ text: (await openai.responses.create(body)).output_text });
  } else if (body.stream) {
    for await (const event of await anthropic.messages.create(body)) {
      print({ text: event.delta?.text ?? '' });
    }
  } else {
    print({ text: (await anthropic.messages.create(body)).content[0].text });
  }
}

try {
  await call();
} catch (error) {
  if (!(error instanceof OpenAI.RateLimitError || error instanceof Anthropic.RateLimitError)) {
    throw error;
  }
  print({ denial: error.message });
}
