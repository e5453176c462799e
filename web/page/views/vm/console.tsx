// The serial console and the screen. Their code is large, and is loaded on first use.
import { useSignal } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import { consoleSocket, needsLogin, sentence } from '../../api';
import type { Vm } from '../../gen/vm_pb';
import { open } from '../../parts/dialog';
import { GuestPassword } from './password';

const AGAIN_AFTER_MS = 3000;

export interface Display {
  close(): void;
  sendCtrlAltDel?(): void;
  readAloud?(): void;
}

const LOAD = { serial: () => import('./serial'), screen: () => import('./screen') };

const whyEnded = (text: string) =>
  /protocol error|cannot be reached/.test(text) ? 'The host of this VM is unreachable. Reconnecting…' : sentence(text);

export function Console({ kind, vm }: { kind: 'serial' | 'screen'; vm: Vm }) {
  const element = useRef<HTMLDivElement>(null);
  const [display, problem, tries] = [useSignal<Display>(), useSignal(''), useSignal(0)];
  useEffect(() => void (problem.value = ''), [vm.pid, vm.host]);
  // A new process is another console: after a restart, a migration or a failover.
  useEffect(() => {
    if (!vm.pid || needsLogin.value) return;
    let [isWanted, timer] = [true, 0];
    LOAD[kind]().then(
      ({ attach }) => {
        if (!isWanted || !element.current) return;
        const socket = consoleSocket(kind, vm.id);
        socket.addEventListener(
          'message',
          ({ data }) => (problem.value = typeof data === 'string' ? whyEnded(data) : ''),
        );
        socket.addEventListener('close', () => {
          if (!isWanted) return;
          problem.value ||= 'Connection closed.';
          timer = setTimeout(() => tries.value++, AGAIN_AFTER_MS);
        });
        display.value = attach(element.current, socket);
      },
      () => (problem.value = 'Failed to load the console. The server may have been upgraded: reload the page.'),
    );
    return () => {
      isWanted = false;
      clearTimeout(timer);
      display.peek()?.close();
      display.value = undefined;
    };
  }, [vm.pid, vm.host, tries.value, needsLogin.value]);
  if (!vm.pid) return <p class="muted">The VM is not running. The console connects automatically when it starts.</p>;
  return (
    <>
      <div class="toolbar">
        <span role="status" class={problem.value ? 'problem' : 'muted'}>
          {problem.value ||
            (kind === 'serial'
              ? 'Press Enter if you see no prompt. Ctrl-] releases the keyboard.'
              : 'Click the screen to type. Ctrl-] releases the keyboard.')}
        </span>
        <div class="buttons">
          {display.value?.sendCtrlAltDel && (
            <button onClick={() => display.value?.sendCtrlAltDel?.()}>Send Ctrl-Alt-Del</button>
          )}
          {display.value?.readAloud && <button onClick={() => display.value?.readAloud?.()}>Screen reader mode</button>}
          <button onClick={() => open(<GuestPassword vm={vm} />)}>Set a password…</button>
          <button onClick={() => element.current?.requestFullscreen()}>Full screen</button>
        </div>
      </div>
      <div ref={element} class={`console ${kind}`} onKeyDownCapture={leave} />
    </>
  );
}

/** The guest gets every other key, also Tab. */
function leave(event: KeyboardEvent) {
  if (!event.ctrlKey || event.key !== ']') return;
  event.stopPropagation();
  document.querySelector<HTMLElement>('.tabs [aria-current]')?.focus();
}
