// Applies a request's decisions to a standard Response.
'use strict';

/** @import { Passage } from './passage.js' */

/**
 * @param {Response} response
 * @param {ReadableStream | null} body
 * @param {number} [status]
 */
function copyOf(response, body, status) {
  const statusText = status ? undefined : response.statusText;
  const headers = new Headers(response.headers);
  return new Response(body, { status: status ?? response.status, statusText, headers });
}

/**
 * @param {Response} response
 * @param {Record<string, string>} headers
 */
function withHeaders(response, headers = {}) {
  // A Response cannot be made with the status of an upgrade, or of `Response.error()`.
  if (response.status < 200) return response;
  try {
    for (const name in headers) response.headers.set(name, headers[name]);
    return response;
  } catch {
    // The headers of a redirect, and of what `fetch` returns, are immutable.
    const copy = copyOf(response, response.body);
    for (const name in headers) copy.headers.set(name, headers[name]);
    return copy;
  }
}

/**
 * Reports the status, and returns a response that releases the slots when its body ends.
 * @param {Passage} passage
 * @param {Request} request
 * @param {Response} response
 */
function watched(passage, request, response) {
  const { status } = response;
  const end = () => passage.end(status);
  // A server may drop a body without cancelling it, as for HEAD or after a disconnect.
  const isRead = passage.holdsSlot && request.method !== 'HEAD' && !request.signal.aborted;
  if (!isRead || !response.body || response.body.locked) {
    end();
    return response;
  }
  passage.report(status);
  request.signal.addEventListener('abort', end, { once: true });
  const reader = response.body.getReader();
  reader.closed.then(end, end);
  const body = new ReadableStream(
    {
      async pull(controller) {
        const { done, value } = await reader.read();
        if (done) controller.close();
        else controller.enqueue(value);
      },
      cancel: (reason) => reader.cancel(reason),
    },
    { highWaterMark: 0 },
  );
  passage.endWith(body);
  return copyOf(response, body);
}

module.exports = { copyOf, watched, withHeaders };
