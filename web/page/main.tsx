// The frame of the page: the navigation, what concerns all views, and which view is shown.
import { effect, signal } from '@preact/signals';
import { render } from 'preact';
import { needsLogin } from './api';
import { isLoaded, status } from './cluster';
import { Notices, attempt } from './notices';
import './page.css';
import { Dialog, OpenDialog } from './parts/dialog';
import { Heading } from './parts/show';
import { route } from './route';
import { begin, isAdmin, logOut, me, obstacle } from './session';
import { Hosts } from './views/hosts';
import { Images } from './views/images';
import { Log } from './views/log';
import { Login } from './views/login';
import { LostServer } from './views/lost';
import { Networks } from './views/networks';
import { NewVm } from './views/new-vm';
import { Overview } from './views/overview';
import { Search } from './views/search';
import { Settings } from './views/settings';
import { Users } from './views/users';
import { VmView } from './views/vm';

const VIEWS = {
  hosts: Hosts,
  images: Images,
  networks: Networks,
  users: Users,
  log: Log,
  settings: Settings,
  new: NewVm,
  vms: VmView,
};
const MENU = {
  '': 'Overview',
  hosts: 'Hosts',
  images: 'Images',
  networks: 'Networks',
  users: 'Users',
  log: 'Log',
  settings: 'Settings',
};

const isOutdated = signal(false);
let firstVersion = '';
effect(() => {
  const version = status.value?.version;
  if (version && (firstVersion ||= version) !== version) isOutdated.value = true;
});

function Header() {
  const [current = ''] = route.value;
  const entries = Object.entries(MENU).filter(([path]) => path !== 'users' || isAdmin.value);
  return (
    <header>
      <span class="brand">PlasmaVMC</span>
      <nav aria-label="Views">
        {entries.map(([path, name]) => (
          <a key={path} href={`#/${path}`} aria-current={path === current ? 'page' : undefined}>
            {name}
          </a>
        ))}
      </nav>
      <Search />
      <span class="muted who">{me.value?.name}</span>
      {localStorage.length > 0 && <button onClick={() => attempt('log out', logOut)}>Log out</button>}
    </header>
  );
}

function View() {
  const [name = '', id] = route.value;
  const Shown = name ? Object.hasOwn(VIEWS, name) && VIEWS[name as keyof typeof VIEWS] : Overview;
  if (!isLoaded.value) return <p class="muted">Loading…</p>;
  return Shown ? <Shown key={name === 'vms' && id} /> : <Heading title="Page not found" />;
}

function Page() {
  if (!me.value) {
    return (
      <main class="entrance">
        <h1 class="brand">PlasmaVMC</h1>
        {needsLogin.value ? <Login /> : <p role="status">{obstacle}</p>}
      </main>
    );
  }
  return (
    <>
      <Header />
      <main>
        <LostServer />
        {isOutdated.value && (
          <p class="banner warn" role="status">
            <span>The server version has changed.</span>
            <button onClick={() => location.reload()}>Reload</button>
          </p>
        )}
        <Notices />
        <View />
      </main>
      <OpenDialog />
      {needsLogin.value && (
        <Dialog title="You have been logged out" isForced>
          <p>Log in again to continue. Your unsaved input is kept.</p>
          <Login />
        </Dialog>
      )}
    </>
  );
}

render(<Page />, document.body);
begin();
