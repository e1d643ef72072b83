// One upgraded connection to gabiond, which carries numbered calls as lines.
'use strict';

const net = require('node:net');
// A test's fake timers replace the globals, and would stall the calls.
const { clearInterval, setImmediate, setInterval } = require('node:timers');

const { Failure } = require('./errors.js');

/**
 * @typedef {object} Address
 * @property {{ path: string } | { host: string, port: number }} socket
 * @property {boolean} [isSecure]
 * @property {string} host
 * @property {string} prefix
 * @property {string} [authorization]
 */
/**
 * @typedef {object} Call
 * @property {string} path
 * @property {object} body
 * @property {number} timeoutMs How long gabiond may be silent.
 * @property {{ hasLeft(): boolean }} [waiter] The call is cancelled once its waiter has left.
 */
/**
 * @typedef {object} OpenCall
 * @property {Call} call
 * @property {(answer: unknown) => void} resolve
 * @property {(failure: Failure) => void} reject
 * @property {boolean} isCancelled
 */

const UPGRADE_PATH = '/gabion-calls';
const PROTOCOL = 'gabion';
const TICKS_PER_TIMEOUT = 10;
const MAX_TICK_MS = 100;
const KEEPALIVE_MS = 30_000;
const NEWLINE = 10;
const MAX_HEAD_BYTES = 16_384;
// Each read is handled before the next, so all connections can share this.
const READ_BUFFER = Buffer.allocUnsafeSlow(65_536);

/** @param {Address} address */
function handshakeOf({ host, prefix, authorization }) {
  const lines = [`GET ${prefix}${UPGRADE_PATH} HTTP/1.1`, `host: ${host}`];
  lines.push('connection: upgrade', `upgrade: ${PROTOCOL}`);
  if (authorization) lines.push(`authorization: ${authorization}`);
  return `${lines.join('\r\n')}\r\n\r\n`;
}

/**
 * @param {number} id
 * @param {Call} call
 */
function lineOf(id, call) {
  return `${id} ${call.path} ${JSON.stringify(call.body)}\n`;
}

/**
 * @param {Address} address
 * @param {net.OnReadOpts} onread
 * @returns {net.Socket}
 */
function connect({ socket, isSecure }, onread) {
  const options = { ...socket, onread };
  if (!isSecure || !('host' in socket)) return net.connect(options);
  const servername = net.isIP(socket.host) ? undefined : socket.host;
  return require('node:tls').connect({ ...options, servername });
}

/**
 * Silence is measured in the ticks of one timer, and not by the clock. The event loop reads the
 * socket between any two ticks, so an application that is busy never takes gabiond for silent.
 * That timer also keeps the process alive, and only while calls are open.
 */
class Connection {
  /** Whether it takes further calls. */
  isUsable = true;
  #socket;
  #onHandshake;
  #isUpgraded = false;
  /** @type {Map<number, OpenCall>} */
  #open = new Map();
  #lastId = 0;
  #lastWrittenId = 0;
  #output = '';
  /** @type {Buffer | undefined} The start of a line. */
  #input;
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  /** The shortest timeout since the timer started. */
  #timeoutMs = Infinity;
  #silentMs = 0;
  #hasPinged = false;

  /**
   * @param {Address} address
   * @param {(isUpgraded: boolean) => void} onHandshake Is not called if gabiond is silent.
   */
  constructor(address, onHandshake) {
    this.#onHandshake = onHandshake;
    const callback = (/** @type {number} */ length) => {
      this.#read(length);
      return true;
    };
    this.#socket = connect(address, { buffer: READ_BUFFER, callback });
    this.#socket.unref().setNoDelay().setKeepAlive(true, KEEPALIVE_MS);
    // The error for a name with several addresses has a code, but no message.
    this.#socket.on('error', (/** @type {NodeJS.ErrnoException} */ error) => {
      this.#fail('unreachable', error.message || String(error.code));
    });
    this.#socket.on('end', () => this.#fail('unreachable', 'the connection was closed'));
    this.#socket.write(handshakeOf(address));
  }

  /**
   * Resolves to the answer, or rejects with a Failure.
   * @param {Call} call
   * @returns {Promise<unknown>}
   */
  send(call) {
    return new Promise((resolve, reject) => {
      const id = ++this.#lastId;
      const isAlone = this.#open.size === 0;
      const isFlushDue = this.#output !== '';
      if (this.#isUpgraded) this.#output += lineOf(id, call);
      this.#open.set(id, { call, resolve, reject, isCancelled: false });
      if (call.timeoutMs < this.#timeoutMs) {
        this.#startTimer(call.timeoutMs);
      } else if (isAlone) {
        this.#resetSilence();
        this.#timer?.ref();
      }
      if (!this.#isUpgraded) return;
      // A report must overtake the client's next request, which may reach another worker.
      if (isAlone || call.path === '/finish') this.#flush();
      else if (!isFlushDue) setImmediate(() => this.#flush());
    });
  }

  /** Closes the connection once its open calls have their answers. */
  retire() {
    this.isUsable = false;
    if (this.#open.size === 0) this.#destroy();
  }

  /** Closes the connection now. */
  abort() {
    this.#flush();
    this.#fail('unreachable', 'the connection was closed');
  }

  #flush() {
    if (this.#output === '' || this.#socket.destroyed) return;
    this.#socket.write(this.#output);
    this.#output = '';
    // A write that fails at once has delivered nothing.
    if (!this.#socket.errored) this.#lastWrittenId = this.#lastId;
  }

  /** @param {number} length */
  #read(length) {
    this.#resetSilence();
    let bytes = READ_BUFFER;
    if (this.#input) {
      bytes = Buffer.concat([this.#input, READ_BUFFER.subarray(0, length)]);
      length = bytes.length;
      this.#input = undefined;
    }
    if (!this.#isUpgraded) return this.#readHandshake(bytes.subarray(0, length));
    if (bytes[length - 1] !== NEWLINE) {
      const complete = bytes.lastIndexOf(NEWLINE, length - 1) + 1;
      this.#input = Buffer.from(bytes.subarray(complete, length));
      length = complete;
    }
    const text = bytes.toString('utf8', 0, length);
    for (let start = 0; start < text.length; ) {
      const end = text.indexOf('\n', start);
      if (end > start) this.#readLine(text.slice(start, end));
      start = end + 1;
    }
    if (this.#open.size === 0) this.#rest();
  }

  /** @param {Buffer} head */
  #readHandshake(head) {
    const text = head.toString('latin1');
    const status = /^HTTP\/1\.\d (\d{3})/.exec(text)?.[1];
    const isRefusal = status !== '101' && text.includes('\n');
    if (isRefusal || text.length > MAX_HEAD_BYTES) {
      const reason =
        `${status ? `status ${status}` : 'no HTTP'} in answer to the upgrade; check the URL. ` +
        'gabiond must be as new as the package, and a proxy in between must pass upgrades or TCP';
      return this.#fail('refused', reason);
    }
    const end = text.indexOf('\r\n\r\n');
    if (end < 0) {
      this.#input = Buffer.from(head);
      return;
    }
    // A gabiond that is stopping says `bye` at once.
    if (text.includes('bye\n', end)) return this.#fail('unreachable', 'gabiond has stopped');
    this.#isUpgraded = true;
    this.#onHandshake(true);
    for (const [id, { call }] of this.#open) this.#output += lineOf(id, call);
    this.#flush();
  }

  /** @param {string} line `ID STATUS JSON`, or `bye`. */
  #readLine(line) {
    if (line === 'bye') {
      this.#lastWrittenId = 0;
      return this.#fail('unreachable', 'gabiond has stopped');
    }
    const space = line.indexOf(' ');
    const id = Number(line.slice(0, space));
    const status = line.slice(space + 1, space + 4);
    let answer;
    try {
      answer = JSON.parse(line.slice(space + 5));
    } catch {
      return this.#fail('unreachable', 'an answer was not JSON');
    }
    const open = this.#open.get(id);
    if (!open) return;
    this.#open.delete(id);
    if (status === '200' || status === '429') return open.resolve(answer);
    const reason = `status ${status} ${JSON.stringify(answer?.error)}`;
    open.reject(new Failure('refused', reason, { code: answer?.code }));
  }

  #rest() {
    if (this.isUsable) this.#timer?.unref();
    else this.#destroy();
  }

  #resetSilence() {
    this.#silentMs = 0;
    this.#hasPinged = false;
  }

  /** @param {number} timeoutMs */
  #startTimer(timeoutMs) {
    const tickMs = Math.min(Math.ceil(timeoutMs / TICKS_PER_TIMEOUT), MAX_TICK_MS);
    clearInterval(this.#timer);
    this.#timer = setInterval(() => this.#tick(tickMs), tickMs);
    this.#timeoutMs = timeoutMs;
    this.#resetSilence();
  }

  /** @param {number} tickMs */
  #tick(tickMs) {
    if (this.#open.size === 0) {
      clearInterval(this.#timer);
      this.#timeoutMs = Infinity;
      return;
    }
    this.#silentMs += tickMs;
    this.#flush();
    for (const [id, open] of this.#open) {
      if (this.#silentMs >= Math.max(open.call.timeoutMs, TICKS_PER_TIMEOUT)) {
        this.#expire(id, open);
      } else if (this.#isUpgraded && !open.isCancelled && open.call.waiter?.hasLeft()) {
        open.isCancelled = true;
        this.#output += `${id} cancel\n`;
      }
    }
    if (this.#open.size === 0) return this.#destroy();
    // The echo of an empty line tells a long wait in a queue from a silent gabiond.
    if (this.#isUpgraded && !this.#hasPinged && this.#silentMs * 2 >= this.#timeoutMs) {
      this.#hasPinged = true;
      this.#output += '\n';
    }
    this.#flush();
  }

  /**
   * Gives up on one call. The others may have longer timeouts.
   * @param {number} id
   * @param {OpenCall} open
   */
  #expire(id, open) {
    this.#open.delete(id);
    const mayHaveCounted = id <= this.#lastWrittenId;
    if (mayHaveCounted) this.#output += `${id} cancel\n`;
    const reason = `timed out after ${open.call.timeoutMs} ms`;
    open.reject(new Failure('silent', reason, { mayHaveCounted }));
  }

  /**
   * @param {Failure['kind']} kind
   * @param {string} reason
   */
  #fail(kind, reason) {
    if (!this.#isUpgraded && this.isUsable) this.#onHandshake(false);
    this.#destroy();
    for (const [id, { reject }] of this.#open) {
      reject(new Failure(kind, reason, { mayHaveCounted: id <= this.#lastWrittenId }));
    }
    this.#open.clear();
  }

  #destroy() {
    this.isUsable = false;
    clearInterval(this.#timer);
    this.#socket.destroy();
  }
}

module.exports = { Connection, PROTOCOL, UPGRADE_PATH };
