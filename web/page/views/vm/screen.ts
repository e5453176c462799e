import RFB from '@novnc/novnc';
import type { Display } from './console';

export function attach(element: HTMLElement, socket: WebSocket): Display {
  const screen = new RFB(element, socket);
  screen.scaleViewport = true;
  screen.background = 'transparent';
  screen.addEventListener('connect', () => screen.focus());
  return {
    close: () => socket.readyState <= WebSocket.OPEN && screen.disconnect(),
    sendCtrlAltDel: () => screen.sendCtrlAltDel(),
  };
}
