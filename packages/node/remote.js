// A gabiond that runs apart from the application, at a URL.
'use strict';

const { readFileSync } = require('node:fs');
const { inspect } = require('node:util');

/** @import { Address } from './connection.js' */
/** @import { Place } from './endpoint.js' */

const DEFAULT_URL = 'http://127.0.0.1:8080';
const TOKEN = /^[ -~]+$/;

function tokenOfFile() {
  const file = process.env.GABION_TOKEN_FILE;
  try {
    const token = file && readFileSync(file, 'utf8').split('\n')[0].trim();
    return token && TOKEN.test(token) ? token : undefined;
  } catch {
    // Only `reset` needs the token, and its error says so.
    return undefined;
  }
}

/**
 * @param {string} url
 * @returns {Address}
 */
function addressOf(url) {
  const path = /^unix:(.+)/.exec(url)?.[1];
  if (path) return { socket: { path }, host: 'localhost', prefix: '' };
  const parsed = /^https?:\/\//.test(url) && URL.parse(url);
  if (!parsed) {
    throw new TypeError(`gabiond's URL must be http://HOST:PORT or unix:PATH: ${inspect(url)}`);
  }
  const isSecure = parsed.protocol === 'https:';
  const port = Number(parsed.port || (isSecure ? 443 : 80));
  const login = decodeURIComponent(`${parsed.username}:${parsed.password}`);
  return {
    socket: { host: parsed.hostname.replace(/^\[|\]$/g, ''), port },
    isSecure,
    host: parsed.host,
    prefix: parsed.pathname.replace(/\/+$/, ''),
    authorization: login === ':' ? undefined : `Basic ${Buffer.from(login).toString('base64')}`,
  };
}

/**
 * @param {string | readonly string[] | undefined} urls
 * @param {string | undefined} token
 * @returns {Place[]}
 */
function remotePlaces(urls, token) {
  if (token && !TOKEN.test(token)) throw new TypeError('a token must be one line of ASCII');
  const stated = urls || process.env.GABIOND_URL || DEFAULT_URL;
  const list = typeof stated === 'string' ? stated.split(',').map((url) => url.trim()) : stated;
  if (!Array.isArray(list) || list.length === 0) {
    throw new TypeError(`gabiond's URL must be text or a list of URLs: ${inspect(stated)}`);
  }
  return list.map((url) => {
    const address = addressOf(url);
    return {
      label: url.replace(/\/\/[^/]*@/, '//'),
      async locate() {
        const bearer = token || tokenOfFile();
        return bearer ? { ...address, authorization: `Bearer ${bearer}` } : address;
      },
    };
  });
}

module.exports = { remotePlaces };
