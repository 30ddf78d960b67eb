// The sign-in page, which replaces the console while the node denies its requests.
import { currentSession, type Session, sessionOf } from "./feed/session.ts";
import { Panel } from "./ui/panel.tsx";

interface Props {
  /** The status with which the node has denied the last request, or 0. */
  denial: number;
  signIn(session: Session | null): void;
}

function explain(denial: number): string {
  const session = currentSession();
  if (denial === 0) return "Sign in to see partition boundaries and the keys of slow requests.";
  if (!session) return "This cluster shows its status only to users.";
  if (denial === 403) return `${session.user || "This token"} may not see the status. Ask an admin for the monitor privilege.`;
  return "The name, password or token is wrong, or no longer valid.";
}

export function SignIn({ denial, signIn }: Props) {
  const submit = (event: SubmitEvent & { currentTarget: HTMLFormElement }) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    signIn(sessionOf(String(form.get("user")).trim(), String(form.get("secret"))));
  };
  const secureAddress = location.href.replace(/^http:/, "https:");
  return (
    <div class="sign-in">
      <Panel id="sign-in" title="Sign in">
        <p role="alert">{explain(denial)}</p>
        {isSecureContext ? (
          <form onSubmit={submit}>
            <label>
              User name (none for a token)
              <input name="user" autocomplete="username" autocapitalize="none" />
            </label>
            <label>
              Password or token
              <input name="secret" type="password" autocomplete="current-password" required />
            </label>
            <button type="submit">Sign in</button>
          </form>
        ) : (
          <p>
            A password is not sent without encryption. Continue at <a href={secureAddress}>{secureAddress}</a>, after you have added the
            output of <code>maree-db-cli cert ca</code> to your browser.
          </p>
        )}
        {denial === 0 && (
          <button type="button" class="link" onClick={() => signIn(null)}>
            Back to the status
          </button>
        )}
      </Panel>
    </div>
  );
}
