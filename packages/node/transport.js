// Posts to gabiond over kept connections. It uses node:http, since fetch has no Unix sockets.
'use strict';

const http = require('node:http');
const https = require('node:https');
const { urlToHttpOptions } = require('node:url');

/** @typedef {{ status?: number, headers: http.IncomingHttpHeaders, body: string }} Reply */

class Transport {
  #protocol;
  #agent;
  #options;

  /** @param {string} url */
  constructor(url) {
    const socketPath = /^unix:(.+)/.exec(url)?.[1];
    const endpoint = `${socketPath ? 'http://localhost' : url.replace(/\/+$/, '')}/json`;
    if (!/^https?:\/\//.test(endpoint) || !URL.canParse(endpoint)) {
      throw new TypeError(`gabiond's URL must be http://HOST:PORT or unix:PATH: '${url}'`);
    }
    this.#protocol = endpoint.startsWith('https:') ? https : http;
    this.#agent = new this.#protocol.Agent({ keepAlive: true });
    const target = urlToHttpOptions(new URL(endpoint));
    this.#options = { ...target, socketPath, method: 'POST', agent: this.#agent };
  }

  /**
   * @param {string} body
   * @param {number} timeoutMs
   * @returns {Promise<Reply>}
   */
  post(body, timeoutMs) {
    return new Promise((resolve, reject) => {
      /** @type {http.ClientRequest} */
      let request;
      let isSettled = false;
      /** @param {Error} error */
      const fail = (error) => {
        if (isSettled) return;
        isSettled = true;
        clearTimeout(timer);
        request.destroy();
        reject(error);
      };
      /** @param {http.IncomingMessage} response */
      const read = (response) => {
        let text = '';
        response.setEncoding('utf8').on('data', (chunk) => (text += chunk));
        response.on('error', fail).on('end', () => {
          isSettled = true;
          clearTimeout(timer);
          resolve({ status: response.statusCode, headers: response.headers, body: text });
        });
      };
      /** @param {NodeJS.ErrnoException} error */
      const resendOrFail = (error) => {
        // gabiond may have closed a kept connection just as the call was sent.
        const isClosed = error.code === 'ECONNRESET' || error.code === 'EPIPE';
        if (isClosed && request.reusedSocket && !isSettled) send();
        else fail(error);
      };
      const send = () => {
        request = this.#protocol.request(this.#options, read).on('error', resendOrFail).end(body);
      };
      send();
      // Timers run before sockets are read, so a busy process first looks for a waiting answer.
      const expire = () => setImmediate(fail, new Error(`timed out after ${timeoutMs} ms`));
      const timer = setTimeout(expire, timeoutMs);
    });
  }

  /** Closes the idle connections. Calls that are under way get their answers. */
  close() {
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
  }
}

module.exports = { Transport };
