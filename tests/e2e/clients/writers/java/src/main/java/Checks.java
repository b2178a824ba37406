import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;

/** Helpers for the tests of both writers. */
final class Checks {
  interface Action {
    void run() throws Exception;
  }

  static void assertRefused(String reason, Action action) throws Exception {
    try {
      action.run();
    } catch (RuntimeException error) {
      if (error.getMessage().contains(reason)) {
        return;
      }
      throw error;
    }
    throw new AssertionError("expected an error with: " + reason);
  }

  /** Runs the action on ten threads at once. */
  static void race(Action action) throws Exception {
    Callable<Void> task =
        () -> {
          action.run();
          return null;
        };
    var threads = Executors.newCachedThreadPool();
    try {
      for (var result : threads.invokeAll(Collections.nCopies(10, task))) {
        result.get();
      }
    } finally {
      threads.shutdown();
    }
  }
}
