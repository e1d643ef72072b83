"""Makes one call with a provider's Python SDK at its defaults.

It reads the call from its input, and prints each piece of text, or the denial, as a JSON line.
"""

import json
import sys

call = json.load(sys.stdin)
body = call["body"]
options = {"api_key": "none", "default_headers": call["headers"]}


def say(**line: str) -> None:
    print(json.dumps(line), flush=True)


# Each function imports its own SDK, since that takes seconds.
def call_openai() -> None:
    import openai

    client = openai.OpenAI(base_url=call["url"] + "/v1", **options)
    try:
        if call["api"] == "chat" and body["stream"]:
            for chunk in client.chat.completions.create(**body):
                say(text=chunk.choices[0].delta.content or "")
        elif call["api"] == "chat":
            say(text=client.chat.completions.create(**body).choices[0].message.content)
        elif body["stream"]:
            for event in client.responses.create(**body):
                say(text=getattr(event, "delta", ""))
        else:
            say(text=client.responses.create(**body).output_text)
    except openai.RateLimitError as error:
        say(denial=error.message)


def call_anthropic() -> None:
    import anthropic

    client = anthropic.Anthropic(base_url=call["url"], **options)
    try:
        if body["stream"]:
            for event in client.messages.create(**body):
                if event.type == "content_block_delta":
                    say(text=event.delta.text)
        else:
            say(text=client.messages.create(**body).content[0].text)
    except anthropic.RateLimitError as error:
        say(denial=error.message)


if call["api"] == "messages":
    call_anthropic()
else:
    call_openai()
