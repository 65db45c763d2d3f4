/** The form for signing in with a token from an administrator. */

import * as React from 'react';

export function SignIn(props: { signIn: (token: string) => Promise<void> }): React.ReactElement {
  const [token, setToken] = React.useState('');
  const [error, setError] = React.useState('');
  const submit = (event: React.FormEvent) => {
    event.preventDefault();
    setError('');
    props.signIn(token.trim()).catch((failure: Error) => setError(failure.message));
  };
  return (
    <form className="jp-Mesh-signin" onSubmit={submit}>
      <input
        aria-label="Your token"
        placeholder="Your token"
        required
        autoComplete="off"
        spellCheck={false}
        value={token}
        onChange={event => setToken(event.target.value)}
      />
      <button type="submit" className="jp-Mesh-button">
        Sign in
      </button>
      {error ? (
        <span role="alert" className="jp-Mesh-error">
          {error}
        </span>
      ) : null}
    </form>
  );
}
